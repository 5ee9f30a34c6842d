---
- name: Read which file was applied last
  kagemusha.cluster.config:
    action: record
    content: "{{ kagemusha_config_text }}"
  register: kagemusha_record

- name: Apply the file on every node
  kagemusha.cluster.config:
    action: apply
    content: "{{ kagemusha_config_text }}"
    records: "{{ ansible_play_batch | map('extract', hostvars, ['kagemusha_record', 'record']) | list }}"
    allow_downtime: "{{ kagemusha_allow_downtime }}"
  run_once: true # noqa: run-once[task]

- name: Record the applied file
  kagemusha.cluster.config:
    action: commit
    content: "{{ kagemusha_config_text }}"
