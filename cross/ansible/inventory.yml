---
# Two hosts and a witness. roles/palisade/defaults/main.yml explains the variables.
all:
  vars:
    palisade_cluster: edge-a
    palisade_repository: https://packages.example.org/palisade
    palisade_config: |
      [[workload]]
      id = 1
      name = "db"
      hosts = ["a", "b"]
      systemd = "db.service"

palisade_hosts:
  hosts:
    a:
      palisade_id: 0
      palisade_links: [10.77.1.1:7411]
      palisade_bmc: {address: 10.77.1.101:623, user: admin, password: "{{ vault_bmc_a }}"}
    b:
      palisade_id: 1
      palisade_links: [10.77.1.2:7411]
      palisade_bmc: {address: 10.77.1.102:623, user: admin, password: "{{ vault_bmc_b }}"}

palisade_witness:
  hosts:
    witness:
      palisade_witness_address: 10.77.1.251
