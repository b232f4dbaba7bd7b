---
# The key is made once, on a host, and is never stored on the machine that runs Ansible.
- name: Read the key
  ansible.builtin.slurp:
    src: "{{ palisade_key_file }}"
  register: palisade_own_key
  failed_when: false
  no_log: true

- name: Copy the key
  vars:
    palisade_found: "{{ palisade_members | map('extract', hostvars, 'palisade_own_key') | selectattr('content', 'defined') | map(attribute='content') }}"
  block:
    - name: Check that the hosts have the same key
      ansible.builtin.assert:
        quiet: true
        that: palisade_found | unique | length <= 1
        fail_msg: The hosts have different keys in {{ palisade_key_file }}. Delete the wrong files

    - name: Make the key
      ansible.builtin.shell: palisade keygen --out {{ palisade_key_file | quote }} >/dev/null && base64 -w 0 {{ palisade_key_file | quote }}
      register: palisade_new_key
      changed_when: true
      no_log: true
      when: palisade_found | length == 0 and inventory_hostname == palisade_members[0]

    - name: Write the key
      ansible.builtin.copy:
        content: "{{ palisade_found | first | default(hostvars[palisade_members[0]].palisade_new_key.stdout | default('')) | b64decode }}"
        dest: "{{ palisade_key_file }}"
        mode: "0600"
      no_log: true
