---
# The reload follows what the agent uses, so a run that has failed half-way is completed by the next one.
- name: Compare the file with the configuration that the agent uses
  ansible.builtin.shell: test "$(palisade remote in-use)" = "$(cat /etc/palisade/cluster.toml)"
  register: palisade_in_use
  changed_when: false
  failed_when: false
  check_mode: false
  when: palisade_facts.runs

- name: Reload the agent
  ansible.builtin.systemd:
    name: palisade
    state: reloaded
  when:
    - palisade_facts.runs
    - palisade_in_use.rc != 0 or palisade_written is changed or palisade_written_passwords is changed or palisade_written_secrets is changed

- name: Prepare the first start
  when: not palisade_facts.runs and not ansible_check_mode
  block:
    - name: Check that this host can fence the others
      ansible.builtin.command: palisade remote fences
      changed_when: false

    - name: Look for Pacemaker
      ansible.builtin.systemd:
        name: pacemaker
      register: palisade_pacemaker

    - name: Leave a host of Pacemaker alone
      ansible.builtin.assert:
        quiet: true
        that: palisade_pacemaker.status.ActiveState | default('inactive') in ['inactive', 'failed']
        fail_msg: Pacemaker runs on this host, so a workload could run twice. Stop and disable it on all hosts first

    - name: Look for workloads that already run
      ansible.builtin.command: palisade remote running
      register: palisade_running
      changed_when: false

    - name: Leave running workloads alone
      ansible.builtin.assert:
        quiet: true
        that: palisade_interrupt_workloads | string | lower in ['true', 'yes', 'on', '1'] or palisade_running.stdout | from_json | length == 0
        fail_msg: The start would interrupt {{ palisade_running.stdout }}. To allow that, set palisade_interrupt_workloads

    - name: Hand the workloads to the cluster
      ansible.builtin.command: palisade remote release
      changed_when: true

- name: Run the agent
  ansible.builtin.systemd:
    name: palisade
    enabled: true
    state: started

- name: Wait until this host is a member with a quorum
  ansible.builtin.command: palisade status --json
  register: palisade_status
  changed_when: false
  until: palisade_status.rc == 0 and ((palisade_status.stdout | from_json).quorate or palisade_in_maintenance)
  vars:
    palisade_in_maintenance: >-
      {{ (palisade_status.stdout | from_json).hosts | selectattr('name', 'eq', inventory_hostname) | selectattr('state', 'eq', 'maintenance') | length > 0 }}
  retries: 45
  delay: 2
  when: not ansible_check_mode
