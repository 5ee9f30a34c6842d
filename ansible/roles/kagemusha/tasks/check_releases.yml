---
# The package checks the running agents through this host's agent, so it cannot do that while there is none.
- name: Read which releases the package works with
  kagemusha.cluster.info:
    package: "{{ kagemusha_package_copy }}"
  register: kagemusha_given

- name: Inspect the releases of the other hosts, also those outside this play
  kagemusha.cluster.info:
  delegate_to: "{{ item }}"
  loop: "{{ groups[kagemusha_group] | reject('eq', inventory_hostname) | list }}"
  register: kagemusha_others
  ignore_errors: true
  ignore_unreachable: true

- name: Check that no running agent is too old for the package
  ansible.builtin.assert:
    that: older is falsy
    fail_msg: >-
      The package cannot work beside the agents on {{ older | join(', ') }}, which are older than
      {{ kagemusha_given.oldest_release | join('.') }}. Upgrade the cluster to that release first, or stop all of its
      agents. See "Upgrade an older cluster" in docs/how-to/upgrade.md.
    quiet: true
  vars:
    older: >-
      {{ kagemusha_others.results | default([]) | selectattr('release', 'defined') | selectattr('release')
         | selectattr('release', 'lt', kagemusha_given.oldest_release) | map(attribute='item') | list }}
