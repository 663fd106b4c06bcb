- name: Check that the play has two nodes
  ansible.builtin.assert:
    that:
      - ansible_play_batch | length == 2
      - (vmctl_witness == "") == (vmctl_witness_address == "")
    fail_msg: Run this role on two nodes at once, and give both vmctl_witness and vmctl_witness_address or neither.
    quiet: true

- name: Check whether the node is in the cluster
  vmctl.hosts.cluster: {name: "{{ vmctl_cluster }}", socket: "{{ vmctl_socket }}"}
  check_mode: true
  changed_when: false
  register: vmctl_found

# A node that was replaced joins the one that is left, whichever comes first in the inventory.
- name: Choose the node that the other joins
  ansible.builtin.set_fact:
    vmctl_first: "{{ ansible_play_batch[1 if hostvars[ansible_play_batch[1]].vmctl_found.cluster and not hostvars[ansible_play_batch[0]].vmctl_found.cluster else 0] }}"

- name: Create the cluster
  vmctl.hosts.cluster: {name: "{{ vmctl_cluster }}", socket: "{{ vmctl_socket }}"}
  when: inventory_hostname == vmctl_first
  register: vmctl_founded

- name: Join
  when: inventory_hostname != vmctl_first and not vmctl_found.cluster
  vars:
    vmctl_theirs: "{{ hostvars[vmctl_first].vmctl_founded.cluster }}"
  block:
    - name: Ask the first node for a token
      ansible.builtin.command:
        argv: [vmctl, --socket, "{{ hostvars[vmctl_first].vmctl_socket | default(vmctl_socket) }}", cluster, token]
      delegate_to: "{{ vmctl_first }}"
      register: vmctl_token
      no_log: true

    - name: Join the cluster
      vmctl.hosts.cluster:
        name: "{{ vmctl_cluster }}"
        join: "{{ (vmctl_theirs.members | selectattr('name', '==', vmctl_theirs.self) | first).addr if vmctl_theirs else vmctl_first }}"
        token: "{{ vmctl_token.stdout | default(omit, true) }}"
        socket: "{{ vmctl_socket }}"

- name: Check that both nodes are in the same cluster
  ansible.builtin.assert:
    that: vmctl_found.cluster.id == hostvars[vmctl_first].vmctl_found.cluster.id
    fail_msg: Each node has created its own cluster with this name. Use `vmctl cluster leave` on one.
    quiet: true
  when: vmctl_found.cluster is not none

- name: Witness
  when: inventory_hostname == vmctl_first and vmctl_witness != ""
  block:
    - name: Ask the witness for a token
      ansible.builtin.command:
        argv: [vmctl, witness, token, --state-dir, "{{ vmctl_witness_state_dir }}"]
      delegate_to: "{{ vmctl_witness }}"
      when: not (vmctl_found.cluster and vmctl_found.cluster.witness)
      register: vmctl_witness_token
      no_log: true

    - name: Add the witness
      vmctl.hosts.cluster:
        name: "{{ vmctl_cluster }}"
        witness: "{{ vmctl_witness_address }}"
        token: "{{ vmctl_witness_token.stdout | default(omit, true) }}"
        socket: "{{ vmctl_socket }}"
