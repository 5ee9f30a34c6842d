---
# The failure of one host ends the play, because the other hosts' tasks depend on it.
- name: Set up the cluster
  any_errors_fatal: true
  block:
    - name: Check the variables
      ansible.builtin.assert:
        that: item.holds | bool
        fail_msg: "{{ item.remedy }}"
        quiet: true
      run_once: true # noqa: run-once[task]
      loop_control:
        label: "{{ item.name }}"
      loop:
        - name: kagemusha_group
          holds: "{{ ansible_play_batch is subset(groups[kagemusha_group] | default([])) }}"
          remedy: Run the role on one cluster's hosts, and name their inventory group in kagemusha_group.
        - name: kagemusha_cluster_name
          holds: "{{ kagemusha_cluster_name is truthy or kagemusha_config is truthy }}"
          remedy: Set kagemusha_cluster_name or kagemusha_config.
        - name: kagemusha_config
          holds: "{{ kagemusha_config is falsy or kagemusha_applications is falsy }}"
          remedy: Set either kagemusha_config or kagemusha_applications, because each replaces the other's changes.
        - name: kagemusha_applications
          holds: "{{ kagemusha_applications | map(attribute='host') | list is subset(groups[kagemusha_group] | default([])) }}"
          remedy: The host of each application must be in the group {{ kagemusha_group }}.

    - name: Inspect the hosts
      kagemusha.cluster.info:
      register: kagemusha_host

    - name: Check that the hosts form one cluster
      ansible.builtin.assert:
        that: names | length < 2
        fail_msg: The hosts and kagemusha_cluster_name must name one cluster, but name {{ names | join(' and ') }}.
        quiet: true
      run_once: true # noqa: run-once[task]
      vars:
        names: "{{ kagemusha_hosts | map(attribute='value.cluster') | union([kagemusha_cluster_name]) | select | sort }}"

    - name: Install the package
      ansible.builtin.include_tasks: install.yml
      when: kagemusha_package is truthy

    - name: Form the cluster
      ansible.builtin.include_tasks: form.yml
      when: kagemusha_new_hosts is truthy

    - name: Start the agent
      ansible.builtin.systemd:
        name: kagemusha.service
        enabled: true
        state: started
      when: kagemusha_host.member or not ansible_check_mode

    - name: Upgrade the running nodes
      ansible.builtin.include_tasks: upgrade.yml
      when: kagemusha_package is truthy

    # Check mode has started no agent, and these tasks need one on every host.
    - name: Configure the cluster
      when: not ansible_check_mode or kagemusha_running == kagemusha_hosts
      block:
        - name: Wait until every voter responds
          kagemusha.cluster.wait:
            until: members
            timeout: "{{ kagemusha_timeout }}"
          when: kagemusha_host.cluster is falsy and not kagemusha_allow_degraded | bool

        - name: Apply the configuration
          ansible.builtin.include_tasks: configure.yml
          when: kagemusha_config is truthy

        - name: Protect the applications
          kagemusha.cluster.protect:
            name: "{{ item.name }}"
            units: "{{ item.units }}"
            has_data: "{{ item.host == inventory_hostname }}"
            options: "{{ item.options | default({}) }}"
            allow_downtime: "{{ kagemusha_allow_downtime }}"
            allow_degraded: "{{ kagemusha_allow_degraded }}"
            allow_erase: "{{ kagemusha_allow_erase }}"
          throttle: 1 # The cluster accepts one change at a time.
          loop: "{{ kagemusha_applications }}"
          loop_control:
            label: "{{ item.name }}"
