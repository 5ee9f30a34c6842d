---
# These tasks upgrade the member kagemusha_target, whose state may have changed since the play began.
- name: Compare the installed package with the given one
  kagemusha.cluster.info:
    package: "{{ kagemusha_package_copy }}"
  delegate_to: "{{ kagemusha_target }}"
  register: kagemusha_before

- name: Upgrade the node
  when: kagemusha_before.needs_install
  block:
    - name: Check the play's strategy
      kagemusha.cluster.lockstep:
      when: not kagemusha_allow_degraded | bool

    - name: Check that the cluster can spare the node
      when: not ansible_check_mode and not kagemusha_allow_degraded | bool
      block:
        - name: Wait until the other voters run and vote, for up to {{ kagemusha_timeout ~ ' s' }}
          kagemusha.cluster.wait:
            until: votes
            timeout: "{{ kagemusha_timeout }}"
          delegate_to: "{{ kagemusha_target }}"
          when: kagemusha_before.cluster is truthy

        - name: Ask a peer about a node whose agent is down
          ansible.builtin.include_tasks: ask_peer.yml
          when: kagemusha_before.cluster is falsy and groups[kagemusha_group] | length > 1

    - name: Install the package
      ansible.builtin.include_tasks: package.yml

    - name: Start the agent of a repaired node
      ansible.builtin.systemd:
        name: kagemusha.service
        state: started
      delegate_to: "{{ kagemusha_target }}"
      when: not ansible_check_mode and kagemusha_before.cluster is falsy

    - name: Wait until the upgraded node has rejoined
      kagemusha.cluster.wait:
        until: members
        timeout: "{{ kagemusha_timeout }}"
      delegate_to: "{{ kagemusha_target }}"
      when: not ansible_check_mode and not kagemusha_allow_degraded | bool and kagemusha_before.cluster is truthy
