# The role vmctl.hosts.cluster, but it never grows the cluster.
- name: Check that the play has two nodes
  ansible.builtin.assert:
    that: ansible_play_batch | length == 2
    fail_msg: Run this role on two nodes at once. For more nodes, use vmctl.hosts.cluster.
    quiet: true

- name: Form the pair
  ansible.builtin.import_role: {name: vmctl.hosts.cluster}
