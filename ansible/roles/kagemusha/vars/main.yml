---
kagemusha_hosts: "{{ dict(ansible_play_batch | zip(ansible_play_batch | map('extract', hostvars, 'kagemusha_host'))) | dict2items }}"
kagemusha_members: "{{ kagemusha_hosts | selectattr('value.member') | map(attribute='key') | list }}"
kagemusha_new_hosts: "{{ ansible_play_batch | reject('in', kagemusha_members) | list }}"
kagemusha_running: "{{ kagemusha_hosts | selectattr('value.cluster') | list }}"
kagemusha_package_copy: /var/cache/kagemusha.{{ kagemusha_package.rpartition('.')[2] }}
kagemusha_config_text: >-
  {{ lookup('ansible.builtin.template', kagemusha_config) if kagemusha_config.endswith('.j2')
     else lookup('ansible.builtin.file', kagemusha_config, rstrip=false) }}
