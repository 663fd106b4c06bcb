- name: Ask the first node for a token
  ansible.builtin.command:
    argv: [vmctl, --socket, "{{ hostvars[vmctl_first].vmctl_socket | default(vmctl_socket) }}", cluster, token]
  delegate_to: "{{ vmctl_first }}"
  register: vmctl_token
  no_log: true

- name: Join the cluster
  vars:
    vmctl_theirs: "{{ hostvars[vmctl_first].vmctl_founded.cluster }}"
  vmctl.hosts.cluster:
    name: "{{ vmctl_cluster }}"
    join: "{{ (vmctl_theirs.members | selectattr('name', '==', vmctl_theirs.self) | first).addr if vmctl_theirs else vmctl_first }}"
    token: "{{ vmctl_token.stdout | default(omit, true) }}"
    allow_unencrypted: "{{ vmctl_allow_unencrypted }}"
    socket: "{{ vmctl_socket }}"
