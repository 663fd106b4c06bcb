# The play has all nodes. vmctl_cluster, the name of the cluster, must be given.
vmctl_socket: /run/vmctl/vmctl.sock
# The inventory's name of the witness's machine, and the address and port that the nodes reach it at.
vmctl_witness: ""
vmctl_witness_address: ""
vmctl_witness_state_dir: /var/lib/vmctl-witness
# Whether encrypted and unencrypted hosts may be mixed. Every host stores the cluster's and the backups' keys.
vmctl_allow_unencrypted: false
