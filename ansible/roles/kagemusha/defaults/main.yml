---
kagemusha_group: kagemusha
kagemusha_package: ""
kagemusha_config: ""
kagemusha_cluster_name: ""
kagemusha_node_name: ""
kagemusha_address: ""
kagemusha_witness: false
kagemusha_watchdog: true
kagemusha_init_options: []
kagemusha_applications: []
kagemusha_allow_downtime: false
kagemusha_allow_erase: false
kagemusha_allow_degraded: false
kagemusha_patch_packages: ["*"]
kagemusha_patch_releasever: ""
kagemusha_timeout: 600
