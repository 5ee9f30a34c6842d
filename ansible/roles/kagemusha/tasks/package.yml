---
- name: Install the package on the host kagemusha_target
  delegate_to: "{{ kagemusha_target }}"
  when: not (ansible_check_mode and hostvars[kagemusha_target].kagemusha_copy is changed)
  block:
    - name: Install the Debian package
      ansible.builtin.apt:
        deb: /var/cache/kagemusha.deb
        update_cache: "{{ not hostvars[kagemusha_target].kagemusha_host.installed }}"
      register: kagemusha_deb
      when: kagemusha_package.endswith('.deb')

    # The apt module does nothing if the same version was left unconfigured.
    - name: Finish an interrupted or failed installation
      ansible.builtin.command:
        argv: [dpkg, --install, /var/cache/kagemusha.deb]
      changed_when: true
      when: kagemusha_package.endswith('.deb') and kagemusha_deb is not changed

    - name: Install the RPM
      ansible.builtin.dnf:
        name: /var/cache/kagemusha.rpm
        disable_gpg_check: true # A release signs its list of checksums, not its packages.
      when: not kagemusha_package.endswith('.deb')
