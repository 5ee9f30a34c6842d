---
- name: Hand over the node's hierarchies
  ansible.builtin.command:
    argv: [kage, leave, --require-handover, "--timeout={{ kagemusha_timeout }}s"]
  register: kagemusha_leave
  changed_when: kagemusha_leave.rc == 0
  failed_when: false

- name: Check that the node has left
  ansible.builtin.assert:
    that: kagemusha_leave.rc == 0 or kagemusha_allow_degraded | bool
    fail_msg: >-
      {{ kagemusha_leave.stderr | default('') or kagemusha_leave.msg }}
      To patch {{ inventory_hostname }} regardless, which may interrupt its services, add `-e kagemusha_allow_degraded=true`.
    quiet: true
