---
# The role needs these variables:
#   palisade_cluster   the cluster's name
#   palisade_id        of each host: a number from 0 to 31 that is never changed, and never given to another host

# The groups of the inventory. The second one has at most one machine.
palisade_hosts_group: palisade_hosts
palisade_witness_group: palisade_witness

# The URL of Palisade's repository. Without it, the machines must find the packages by themselves.
palisade_repository: ""
# The public key that signs it, as in its file palisade.asc. Without it, a machine trusts the key that the server has at the first run.
palisade_repository_key: ""

# Of each host: its addresses for heartbeats. By default, the address of its default route. The port is 7411 unless one is written.
palisade_links: []
# Of each host: the settings of its [[device]], with the password in quotation marks. `kind` is ipmi by default, with the port 623.
# Without `guid`, the host asks its own BMC.
palisade_bmc: {}
# Of each host: its site.
palisade_site: ""

# `fence_delay` of [timing], unless palisade_config has one: the time that a lost host has to return before it is fenced. "" writes none.
# A new cluster gets 10s, and an existing one keeps what its file has.
palisade_fence_delay: "{{ palisade_newest.fence_delay | default('10s') }}"
# Further lines of [cluster] and of [fencing].
palisade_cluster_settings: ""
palisade_fencing_settings: ""
# Further tables of cluster.toml, such as [[workload]], [[backup]] and [[notify]]. Write `!unsafe |` before a text that has a field of a
# `template`, or Ansible takes the field for a variable.
palisade_config: ""
# Further files in /etc/palisade that only root may read: their names and contents.
palisade_secrets: {}

# The witness's machine gets a mosquitto without a password, which is for a closed network. For another broker, write its lines of [witness].
palisade_witness_settings: ""
# Of the witness's machine: the address at which the hosts reach it. By default, the address of its default route.
palisade_witness_address: ""

# Whether the first start may stop workloads that already run. The cluster then starts them again.
palisade_interrupt_workloads: false
