---
- name: Check the host's release
  ansible.builtin.import_tasks: release.yml

- name: Refresh the package lists
  ansible.builtin.apt:
    update_cache: true
  changed_when: false
  check_mode: false
  when: ansible_facts.pkg_mgr == 'apt'

- name: Patch the node
  vars:
    kagemusha_has_work: "{{ kagemusha_updates is changed or kagemusha_host.needs_reboot or kagemusha_host.departing }}"
  module_defaults:
    ansible.builtin.apt:
      only_upgrade: true
      force_apt_get: true
    ansible.builtin.dnf:
      update_only: true
      releasever: "{{ kagemusha_patch_releasever or omit }}"
  block:
    - name: Look for updates
      ansible.builtin.package:
        name: "{{ kagemusha_patch_packages }}"
        state: latest # noqa: package-latest
      check_mode: true
      register: kagemusha_updates

    # A node that has left is not ready, and its hierarchies may be waiting for it.
    - name: Inspect the node
      kagemusha.cluster.info:
      register: kagemusha_host
      changed_when: ansible_check_mode and (kagemusha_host.needs_reboot or kagemusha_host.departing)

    - name: Check that the play takes one node at a time
      ansible.builtin.assert:
        that: ansible_play_batch | length == 1 or kagemusha_allow_degraded | bool
        fail_msg: >-
          Several nodes could stop at once, so {{ inventory_hostname }} was not updated. Add `serial: 1` to this play,
          or accept that with `-e kagemusha_allow_degraded=true`.
        quiet: true
      when: kagemusha_has_work | bool

    - name: Update the node
      when: kagemusha_has_work | bool and not ansible_check_mode
      block:
        - name: Wait until the cluster can spare the node, for up to {{ kagemusha_timeout ~ ' s' }}
          kagemusha.cluster.wait:
            until: "{{ 'votes' if kagemusha_host.departing else 'handover' }}"
            timeout: "{{ kagemusha_timeout }}"
          when: not kagemusha_allow_degraded | bool

        - name: Leave the cluster
          ansible.builtin.import_tasks: leave.yml

        - name: Install the updates
          block:
            - name: Update the packages
              ansible.builtin.package:
                name: "{{ kagemusha_patch_packages }}"
                state: latest # noqa: package-latest

            # A replica that leaves during a resync needs a longer one afterwards.
            - name: Wait until the replicas are in sync
              ansible.builtin.command:
                argv: [kage, ready, --wait-in-sync]
              changed_when: false
              when: kagemusha_leave.rc == 0
              failed_when: kagemusha_sync.rc != 0 and not kagemusha_allow_degraded | bool
              register: kagemusha_sync
          rescue:
            - name: Report the state of the node
              ansible.builtin.fail:
                msg: >-
                  The update of {{ inventory_hostname }} has failed, and THE NODE MAY TAKE OVER NO SERVICE until you
                  repeat this playbook or run `systemctl restart kagemusha` on it.

        - name: Check whether a reboot is needed
          kagemusha.cluster.info:
          register: kagemusha_updated

        # The update has taken time. A restart of the agent alone is safe while the node has left, and ends that.
        - name: Wait until the other voters still run and vote
          kagemusha.cluster.wait:
            until: votes
            timeout: "{{ kagemusha_timeout }}"
          when:
            - not kagemusha_allow_degraded | bool
            - kagemusha_updated.needs_reboot or not kagemusha_updated.departing

        # An update may have restarted the agent, which ends a leave.
        - name: Leave the cluster again
          ansible.builtin.import_tasks: leave.yml
          when: kagemusha_updated.needs_reboot and not kagemusha_updated.departing

        - name: Reboot
          ansible.builtin.reboot:
            reboot_timeout: "{{ kagemusha_timeout }}"
          when: kagemusha_updated.needs_reboot

        - name: Restart the agent, so that the node can take over again
          ansible.builtin.systemd:
            name: kagemusha.service
            state: restarted
          when: not kagemusha_updated.needs_reboot

# This also runs without updates, so that a repeated run stops at a node that has not recovered.
- name: Wait until the node is ready and in sync
  kagemusha.cluster.wait:
    until: takeover
    timeout: "{{ kagemusha_timeout }}"
    allow_degraded: "{{ kagemusha_allow_degraded }}"
  when: not ansible_check_mode
