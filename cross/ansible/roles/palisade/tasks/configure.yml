---
- name: Ask the host about itself
  ansible.builtin.command: palisade remote look
  register: palisade_look
  changed_when: false
  check_mode: false

- name: Note what the host reports
  vars:
    palisade_own: "{{ palisade_look.stdout | from_json }}"
    palisade_text: "{{ palisade_own.configuration | default('', true) }}"
    palisade_key: 'id *= *(\d+), *file *= *"([^"]+)"'
    palisade_in_cluster: '(?ms)^\[cluster\].*?^keys *= *\[.*?\]'
    palisade_in_witness: '(?ms)^\[witness\].*?^keys *= *\[.*?\]'
    palisade_revision: '(?m)^revision *= *(\d+)'
    palisade_delay: '(?m)^ *fence_delay *= *["'']([^"'']+)'
  ansible.builtin.set_fact:
    palisade_facts:
      machine: "{{ palisade_own.machine }}"
      guid: "{{ palisade_own.bmc.guid | default(none) }}"
      runs: "{{ palisade_own.agent }}"
      is_ours: "{{ palisade_text.startswith('# Ansible writes this file for cluster ' ~ palisade_cluster ~ '.') }}"
      is_free: "{{ palisade_text is not search('(?m)^ *keys') or 'EDIT THIS FILE' in palisade_text }}"
      revision: "{{ '%010d' % (palisade_text | regex_findall(palisade_revision) | first | default(0) | int) }}"
      fence_delay: "{{ palisade_text | regex_findall(palisade_delay) | first | default('') }}"
      cluster_keys: "{{ palisade_text | regex_findall(palisade_in_cluster) | join | regex_findall(palisade_key) }}"
      witness_keys: "{{ palisade_text | regex_findall(palisade_in_witness) | join | regex_findall(palisade_key) }}"

- name: Leave another cluster alone
  ansible.builtin.assert:
    quiet: true
    that: palisade_facts.is_ours or palisade_facts.is_free
    fail_msg: >-
      This role has not written /etc/palisade/cluster.toml for cluster {{ palisade_cluster }}, and does not replace it. To take the file over,
      put its settings into the inventory, and make this its first line: "# Ansible writes this file for cluster {{ palisade_cluster }}."

- name: Check that the GUID of the BMC is known
  ansible.builtin.assert:
    quiet: true
    that: not palisade_bmc or palisade_bmc.kind | default('ipmi') != 'ipmi' or palisade_bmc.guid | default(palisade_facts.guid, true) is truthy
    fail_msg: This host cannot query its BMC. Run `modprobe -a ipmi_si ipmi_devintf`, or write the BMC's `guid` into palisade_bmc

# YAML has made 42798 of 0123456, and true of yes, before the role sees them.
- name: Check that each password is a text
  vars:
    palisade_all: "{{ (palisade_secrets.values() | list) + [palisade_bmc.password | default('')] }}"
  ansible.builtin.assert:
    quiet: true
    that: palisade_all | map('type_debug') | select('search', '(?i)int$|float|bool|none|date|list|sequence|dict|mapping') | list | length == 0
    fail_msg: A password in palisade_bmc or palisade_secrets was read as a number or a list. Put it into quotation marks

# Ansible validates a file only in a real run.
- name: Check the settings
  ansible.builtin.command:
    cmd: palisade remote unable
    stdin: "{{ lookup('ansible.builtin.template', 'cluster.toml.j2') }}"
  changed_when: false
  check_mode: false

- name: Give each host the keys
  ansible.builtin.include_tasks: key.yml
  loop: "{{ (palisade_keys.cluster + palisade_keys.witness) | map('last') | list }}"
  loop_control:
    loop_var: palisade_key_file

- name: Write the passwords of the BMCs
  ansible.builtin.copy:
    content: "{{ hostvars[item].palisade_bmc.password | string }}"
    dest: /etc/palisade/bmc-{{ item }}.pass
    mode: "0600"
  loop: "{{ palisade_members }}"
  when: hostvars[item].palisade_bmc.password is defined
  no_log: true
  register: palisade_written_passwords

- name: Write the other secrets
  ansible.builtin.copy:
    content: "{{ palisade_secrets[item] | string }}"
    dest: /etc/palisade/{{ item }}
    mode: "0600"
  loop: "{{ palisade_secrets | list }}"
  no_log: true
  register: palisade_written_secrets

- name: Write the configuration
  ansible.builtin.template:
    src: cluster.toml.j2
    dest: /etc/palisade/cluster.toml
    mode: "0644"
    backup: "{{ palisade_facts.is_ours }}"
    # Exit status 3: the file is valid, and a workload is not installed yet.
    validate: sh -c 'palisade check config "$0" || [ $? = 3 ]' %s
  register: palisade_written
