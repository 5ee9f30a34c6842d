---
# The services of kagemusha_target may run without its agent. Only another node's agent knows.
- name: Inspect the other hosts, also those outside this play
  kagemusha.cluster.info:
  delegate_to: "{{ item }}"
  loop: "{{ groups[kagemusha_group] | reject('eq', kagemusha_target) | list }}"
  register: kagemusha_peers
  ignore_errors: true
  ignore_unreachable: true

- name: Use the first agent that responds
  vars:
    kagemusha_responding: "{{ kagemusha_peers.results | selectattr('cluster', 'defined') | selectattr('cluster') | map(attribute='item') | list }}"
  block:
    - name: Check that an agent responds
      ansible.builtin.assert:
        that: kagemusha_responding is truthy
        fail_msg: >-
          No agent responds, so {{ kagemusha_target }} may be an owner, and was not upgraded. Start the agents, or
          add `-e kagemusha_allow_degraded=true` to repair a broken cluster.
        quiet: true

    - name: Wait until the node is a standby, or the other voters run, for up to {{ kagemusha_timeout ~ ' s' }}
      kagemusha.cluster.wait:
        until: repair
        timeout: "{{ kagemusha_timeout }}"
      delegate_to: "{{ kagemusha_responding[0] }}"
