---
galaxy_info:
  role_name: palisade
  namespace: palisade
  author: The Palisade developers
  description: Installs Palisade, and makes a cluster of the hosts of an inventory
  license: Apache-2.0
  min_ansible_version: "2.14"
  platforms:
    - name: Debian
      versions: [bookworm]
dependencies: []
