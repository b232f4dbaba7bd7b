---
- name: Make a Palisade cluster
  hosts: palisade_hosts:palisade_witness
  any_errors_fatal: true
  roles:
    - palisade
