---
# The server is asked for its key at most once. A later run must not trust a server that has been taken over meanwhile.
- name: Write the files of the repository
  vars:
    palisade_has_apt: "{{ ansible_facts.pkg_mgr == 'apt' }}"
    palisade_file: "{{ '/etc/apt/sources.list.d/palisade.sources' if palisade_has_apt else '/etc/pki/rpm-gpg/palisade.asc' }}"
  block:
    - name: Look for the key of the repository
      ansible.builtin.stat:
        path: "{{ palisade_file }}"
        get_checksum: false
      register: palisade_trusted

    - name: Trust the key of the repository
      when: palisade_repository_key | length > 0 or not palisade_trusted.stat.exists
      block:
        - name: Get the key
          ansible.builtin.set_fact:
            palisade_signer: >-
              {{ palisade_repository_key or lookup('ansible.builtin.url', palisade_repository_url ~ '/palisade.asc', split_lines=false) }}

        - name: Check that it is a key
          ansible.builtin.assert:
            quiet: true
            that: "'BEGIN PGP PUBLIC KEY BLOCK' in palisade_signer"
            fail_msg: palisade_repository_key, or the file palisade.asc of the repository, is not an OpenPGP public key

        - name: Write the key
          ansible.builtin.template:
            src: repository-key.j2
            dest: "{{ palisade_file }}"
            mode: "0644"

    - name: Name the repository for apt
      ansible.builtin.lineinfile:
        path: "{{ palisade_file }}"
        regexp: "^URIs:"
        line: "URIs: {{ palisade_repository_url }}/deb"
      when: palisade_has_apt and palisade_trusted.stat.exists

    - name: Name the repository for dnf
      ansible.builtin.copy:
        content: |
          [palisade]
          name=Palisade
          baseurl={{ palisade_repository_url }}/rpm
          gpgcheck=1
          repo_gpgcheck=1
          gpgkey=file://{{ palisade_file }}
        dest: /etc/yum.repos.d/palisade.repo
        mode: "0644"
      when: not palisade_has_apt
