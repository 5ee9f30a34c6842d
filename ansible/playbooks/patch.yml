---
- name: Update the packages in the data, and choose the order of the nodes
  hosts: "{{ kagemusha_group | default('kagemusha') }}"
  become: true
  any_errors_fatal: true
  strategy: linear
  gather_subset: ["!all", "!min", pkg_mgr]
  tasks:
    - name: Inspect the nodes
      kagemusha.cluster.info:
      register: kagemusha_host

    - name: Check that the agent runs
      ansible.builtin.assert:
        that: kagemusha_host.cluster is truthy or kagemusha_allow_degraded | default(false) | bool
        fail_msg: >-
          The agent does not respond. Run `systemctl start kagemusha`, and then repeat this playbook.
          To repair a broken cluster regardless, add `-e kagemusha_allow_degraded=true`.
        quiet: true

    - name: Update the packages that own files in the data
      ansible.builtin.import_role:
        name: kagemusha.cluster.kagemusha
        tasks_from: patch_data

    - name: Queue the nodes of an interrupted run, then the standbys, and then the owners
      ansible.builtin.add_host:
        name: "{{ item }}"
        groups: kagemusha_patch_queue
      changed_when: false
      loop: "{{ (nodes | selectattr('1.departing') | list + nodes | rejectattr('1.owned') | list + nodes) | map('first') | unique | list }}"
      vars:
        nodes: "{{ ansible_play_hosts | zip(ansible_play_hosts | map('extract', hostvars, 'kagemusha_host')) | list }}"

- name: Patch one node at a time
  hosts: kagemusha_patch_queue
  become: true
  any_errors_fatal: true
  gather_facts: false
  strategy: linear
  serial: 1
  tasks:
    - name: Patch the node
      ansible.builtin.import_role:
        name: kagemusha.cluster.kagemusha
        tasks_from: patch
