---
# These tasks run on all nodes at once, and each ends on every node before the next one begins.
- name: Check the play's strategy
  kagemusha.cluster.lockstep:
  when: not kagemusha_allow_degraded | bool

- name: Check the host's release
  ansible.builtin.import_tasks: release.yml

- name: Find the packages that own files in the data
  kagemusha.cluster.data_packages:
    patterns: "{{ kagemusha_patch_packages }}"
  register: kagemusha_data

- name: Refresh the package lists
  ansible.builtin.apt:
    update_cache: true
  changed_when: false
  check_mode: false
  when: ansible_facts.pkg_mgr == 'apt' and kagemusha_data.packages is truthy

- name: Update those packages without a move
  module_defaults:
    ansible.builtin.apt:
      only_upgrade: true
      force_apt_get: true
    ansible.builtin.dnf:
      update_only: true
      releasever: "{{ kagemusha_patch_releasever or omit }}"
  block:
    - name: Look for updates on the owners
      ansible.builtin.package:
        name: "{{ kagemusha_data.live }}"
        state: latest # noqa: package-latest
      check_mode: true
      register: kagemusha_data_updates
      when: kagemusha_data.live is truthy

    - name: Check that the services may be interrupted
      ansible.builtin.assert:
        that: kagemusha_allow_downtime | bool
        fail_msg: >-
          An update of {{ kagemusha_data.live | join(', ') }} reaches the data only if it is installed on
          {{ inventory_hostname }} while the service runs there, which may interrupt it. Nothing was updated. To accept that, add
          `-e kagemusha_allow_downtime=true`. Otherwise, list only other packages in kagemusha_patch_packages.
        quiet: true
      when: kagemusha_data_updates is changed and not ansible_check_mode

    - name: Wait until a standby is ready
      kagemusha.cluster.wait:
        until: handover
        timeout: "{{ kagemusha_timeout }}"
      when: kagemusha_data_updates is changed and not ansible_check_mode and not kagemusha_allow_degraded | bool

    - name: Update the standbys
      ansible.builtin.package:
        name: "{{ kagemusha_standby_packages }}"
        state: latest # noqa: package-latest
      when: kagemusha_standby_packages is truthy
      vars:
        kagemusha_standby_packages: >-
          {{ ansible_play_hosts | map('extract', hostvars) | selectattr('kagemusha_data_updates', 'changed')
          | map(attribute='kagemusha_data.live') | flatten
          | intersect(kagemusha_data.packages) | difference(kagemusha_data.live) }}

    - name: Wait until the other voters still run and vote
      kagemusha.cluster.wait:
        until: votes
        timeout: "{{ kagemusha_timeout }}"
      when: kagemusha_data_updates is changed and not ansible_check_mode and not kagemusha_allow_degraded | bool

    - name: Update the owners in place
      ansible.builtin.package:
        name: "{{ kagemusha_data.live }}"
        state: latest # noqa: package-latest
      throttle: 1
      when: kagemusha_data_updates is changed # noqa: no-handler
