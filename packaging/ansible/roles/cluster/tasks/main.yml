- name: Check that the play has 2 to 16 nodes
  ansible.builtin.assert:
    that:
      - 2 <= ansible_play_batch | length <= 16
      - (vmctl_witness == "") == (vmctl_witness_address == "")
    fail_msg: Run this role on all nodes at once, and give both vmctl_witness and vmctl_witness_address or neither.
    quiet: true

- name: Check whether the node is in the cluster
  vmctl.hosts.cluster: {name: "{{ vmctl_cluster }}", socket: "{{ vmctl_socket }}"}
  check_mode: true
  changed_when: false
  register: vmctl_found

# A new host joins a member, whichever comes first in the inventory. A cluster needs two nodes before it can grow.
- name: Choose the node that the others join
  vars:
    vmctl_members: "{{ ansible_play_batch | map('extract', hostvars) | selectattr('vmctl_found.cluster') | map(attribute='inventory_hostname') | list }}"
    vmctl_ordered: "{{ vmctl_members + ansible_play_batch | reject('in', vmctl_members) | list }}"
  ansible.builtin.set_fact:
    vmctl_first: "{{ vmctl_ordered[0] }}"
    vmctl_second: "{{ vmctl_ordered[1] }}"

- name: Create the cluster
  vmctl.hosts.cluster: {name: "{{ vmctl_cluster }}", socket: "{{ vmctl_socket }}"}
  when: inventory_hostname == vmctl_first
  register: vmctl_founded

- name: Join as the second node
  ansible.builtin.import_tasks: join.yml
  when: inventory_hostname == vmctl_second and not vmctl_found.cluster

- name: Check that all nodes are in the same cluster
  ansible.builtin.assert:
    that: vmctl_found.cluster.id == hostvars[vmctl_first].vmctl_found.cluster.id
    fail_msg: This node is in another cluster with the same name. Use `vmctl cluster leave` on it.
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

- name: Grow the cluster
  vmctl.hosts.cluster: {name: "{{ vmctl_cluster }}", grown: true, socket: "{{ vmctl_socket }}"}
  when: inventory_hostname == vmctl_first and ansible_play_batch | length > 2

- name: Join as a further node
  ansible.builtin.import_tasks: join.yml
  when: inventory_hostname not in [vmctl_first, vmctl_second] and not vmctl_found.cluster
