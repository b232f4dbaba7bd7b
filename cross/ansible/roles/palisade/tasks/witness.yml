---
- name: Set up the broker
  when: palisade_witness_settings | length == 0
  block:
    - name: Install the broker
      ansible.builtin.package:
        name: mosquitto
      register: palisade_broker

    - name: Let the hosts connect to the broker
      ansible.builtin.copy:
        content: "listener 1883\nallow_anonymous true\n"
        dest: /etc/mosquitto/conf.d/palisade.conf
        mode: "0644"
      register: palisade_listener

    - name: Run the broker
      ansible.builtin.systemd:
        name: mosquitto
        enabled: true
        state: "{{ 'restarted' if palisade_listener.changed else 'started' }}"
      when: not (ansible_check_mode and palisade_broker is changed)

- name: Ask a host for the file of the witness
  ansible.builtin.command: palisade remote witness
  delegate_to: "{{ palisade_members[0] }}"
  register: palisade_for_witness
  changed_when: false
  check_mode: false
  # In a check, the configuration may not be there yet.
  failed_when: palisade_for_witness.rc != 0 and not ansible_check_mode
  no_log: true

- name: Write the file of the cluster
  ansible.builtin.copy:
    content: "{{ palisade_for_witness.stdout }}\n"
    dest: /etc/palisade-witness/clusters.d/{{ palisade_cluster }}.toml
    owner: palisade-witness
    mode: "0600"
  no_log: true
  register: palisade_witness_file

- name: Run the witness
  ansible.builtin.systemd:
    name: palisade-witness
    enabled: true
    state: "{{ 'reloaded' if palisade_witness_file.changed else 'started' }}"
