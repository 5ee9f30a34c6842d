---
argument_specs:
  main:
    short_description: Install Kagemusha, form a cluster, and protect its applications
    description: Run this role as root on all hosts of one cluster.
    options:
      kagemusha_group:
        description: The inventory group that contains every host of the cluster, and no other.
        type: str
        default: kagemusha
      kagemusha_package:
        description: The .deb or .rpm file on the controller. Without it, the hosts must have the package.
        type: str
      kagemusha_config:
        description:
          - A cluster.toml on the controller, or a template of one whose name ends in C(.j2).
          - Without it, C(kage init) writes the configuration.
        type: str
      kagemusha_cluster_name:
        description: The name of the cluster. It is required unless kagemusha_config is set.
        type: str
      kagemusha_node_name:
        description: The name of a host's node. The default is its host name without the domain.
        type: str
      kagemusha_address:
        description: A host's address for C(kage init). The default is that of its default route.
        type: str
      kagemusha_witness:
        description: Whether C(kage init) makes a host a witness, which only votes.
        type: bool
        default: false
      kagemusha_watchdog:
        description: Whether a new member gets the software watchdog if it has no watchdog device.
        type: bool
        default: true
      kagemusha_init_options:
        description: Further arguments of C(kage init), such as C(--vip=10.1.0.10).
        type: list
        elements: str
        default: []
      kagemusha_applications:
        description: The applications for C(kage protect). They cannot be combined with kagemusha_config.
        type: list
        elements: dict
        default: []
        options:
          name:
            description: The name of the hierarchy.
            type: str
            required: true
          units:
            description: The systemd units. The health check belongs to the first.
            type: list
            elements: str
            required: true
          host:
            description: The inventory host that has the application's data before it is protected.
            type: str
            required: true
          options:
            description:
              - Options of C(kage protect) by their long names, such as C(check), C(data) and C(mirror).
              - A flag has the value true, and a repeated option has a list.
            type: dict
      kagemusha_allow_downtime: &downtime
        description: Whether a change may interrupt a running service.
        type: bool
        default: false
      kagemusha_allow_erase:
        description: Whether C(kage protect) may format the disks of a new mirror.
        type: bool
        default: false
      kagemusha_allow_degraded: &degraded
        description:
          - Whether a node may be upgraded or rebooted while another voter is down or no standby is ready.
          - This is for the repair of a broken cluster. It may interrupt the services.
        type: bool
        default: false
      kagemusha_timeout: &timeout
        description: The seconds to wait for a node. A resync that makes progress does not count.
        type: int
        default: 600
  patch:
    short_description: Update one node, and reboot it if necessary
    description: The playbook kagemusha.cluster.patch runs this entry point on one node at a time.
    options:
      kagemusha_patch_packages: &packages
        description: The installed packages to update.
        type: list
        elements: str
        default: ["*"]
      kagemusha_patch_releasever: &releasever
        description:
          - The release whose updates dnf installs, such as C(2023.6.20241031) or C(latest).
          - Amazon Linux 2023 needs it, because a host is locked to its installed release.
        type: str
      kagemusha_allow_degraded: *degraded
      kagemusha_timeout: *timeout
  patch_data:
    short_description: Update the packages that own files in the data, on the standbys and then on the owners
    description: The playbook kagemusha.cluster.patch first runs this entry point on all nodes at once.
    options:
      kagemusha_patch_packages: *packages
      kagemusha_patch_releasever: *releasever
      kagemusha_allow_degraded: *degraded
      kagemusha_allow_downtime: *downtime
      kagemusha_timeout: *timeout
