---
# With `throttle`, the next node would be upgraded even after a failure. With `serial`, the owners of every batch
# wait for the last one, so that a faulty package fails on a standby.
- name: Upgrade one running node at a time, the owners last
  ansible.builtin.include_tasks: upgrade_node.yml
  run_once: true # noqa: run-once[task]
  loop: "{{ (kagemusha_left + kagemusha_standbys + (kagemusha_owners if kagemusha_seen == ansible_play_hosts else [])) | unique | list }}"
  loop_control:
    loop_var: kagemusha_target
  vars:
    kagemusha_left: "{{ kagemusha_running | selectattr('value.departing') | map(attribute='key') | list }}"
    kagemusha_standbys: "{{ kagemusha_running | rejectattr('value.owned') | map(attribute='key') | list }}"
    kagemusha_seen: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('kagemusha_copy', 'defined')
         | map(attribute='inventory_hostname') | list }}
    kagemusha_owners: >-
      {{ kagemusha_seen | map('extract', hostvars) | selectattr('kagemusha_host.owned')
         | map(attribute='inventory_hostname') | list }}
