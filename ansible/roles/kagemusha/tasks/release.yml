---
- name: Check that the host is not locked to its release
  kagemusha.cluster.release_lock:
    packages: "{{ kagemusha_patch_packages }}"
  when: ansible_facts.pkg_mgr != 'apt' and kagemusha_patch_releasever is falsy
