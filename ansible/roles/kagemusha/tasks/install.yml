---
- name: Copy the package
  ansible.builtin.copy:
    src: "{{ kagemusha_package }}"
    dest: "{{ kagemusha_package_copy }}"
    mode: "0644"
  diff: false
  register: kagemusha_copy

- name: Check the running agents on behalf of the hosts that have none
  ansible.builtin.include_tasks: check_releases.yml
  when: kagemusha_host.cluster is falsy

- name: Compare the new hosts' package with the given one
  kagemusha.cluster.info:
    package: "{{ kagemusha_package_copy }}"
  register: kagemusha_new_host
  when: not kagemusha_host.member

- name: Install the package on the new hosts
  ansible.builtin.include_tasks: package.yml
  vars:
    kagemusha_target: "{{ inventory_hostname }}"
  when: not kagemusha_host.member and kagemusha_new_host.needs_install

# The new package may be what such an agent needs to start.
- name: Upgrade the members whose agents are down, one at a time
  ansible.builtin.include_tasks: upgrade_node.yml
  run_once: true # noqa: run-once[task]
  loop: "{{ kagemusha_members | reject('in', kagemusha_running | map(attribute='key') | list) | list }}"
  loop_control:
    loop_var: kagemusha_target
