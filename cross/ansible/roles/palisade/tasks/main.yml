---
- name: Check the inventory
  ansible.builtin.assert:
    quiet: true
    that:
      - palisade_cluster is defined
      - palisade_id is defined or not palisade_is_member
      - (palisade_members + [palisade_board]) | select | difference(ansible_play_batch) | length == 0
    fail_msg: Set palisade_cluster, give each host a palisade_id, and run the role on all machines of the cluster at once, without --limit or serial

- name: Install the packages
  ansible.builtin.import_tasks: install.yml

- name: Report the steps that need the packages
  ansible.builtin.debug:
    msg: After the installation, the configuration would be written, and the cluster would be started
  changed_when: true
  when: palisade_lacks_package

- name: Make the cluster
  when: not palisade_lacks_package
  block:
    - name: Write the keys and the configuration
      ansible.builtin.import_tasks: configure.yml
      when: palisade_is_member

    - name: Set up the witness
      ansible.builtin.import_tasks: witness.yml
      when: inventory_hostname == palisade_board

    - name: Start the agents
      ansible.builtin.import_tasks: start.yml
      when: palisade_is_member
