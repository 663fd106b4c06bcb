# Configuration of the vmctl agent; see vmctl(8). The settings are the flags of
# `vmctl node run --help` and those below. An unknown setting is an error. Each line
# that begins with #name: shows the default or an example.
# After a change, run `vmctl doctor`, which names mistakes, and `systemctl restart vmctl`
# (guests keep running).

# Name of this node in its cluster: lower case, and different from the other nodes' names.
# Do not change it after the node has joined a cluster. Default: the host name.
#name: node-a

# Address on which other nodes reach this node. Without it, `vmctl cluster init` or
# `vmctl cluster join` chooses one, and until then the node does not listen on the network.
# With a second network, such as a direct cable, give a list, best first:
# [10.0.0.1:7440, 192.168.1.10:7440]
#listen: 192.168.1.10:7440

# Address to advertise to other nodes, if it is not the one above (for example, if that is :7440).
#advertise: 192.168.1.10:7440

# Addresses of this node that carry heartbeats, but no replication. Default: none.
#heartbeat-only: 192.168.1.10:7440

# Addresses that must answer through a bridge. If none does, guests migrate to their partners.
# Default: only the carrier of the bridge's ports is checked.
#uplink-check:
#  br0: 192.168.1.1

# Labels of this host, for guests with --host-label. Default: none.
#labels:
#  rack: left

# How long a guest's disk request may hang before the guest fails over. Default: 30s.
#disk-timeout: 30s

# How guests run: auto, kvm or tcg (slow, but works on every host).
#accel: auto

# Whether each guest's QEMU runs as a user of its own, who sees only the system's programs
# and the guest's files, and which other paths it sees. Default: true, and none.
#jail: true
#jail-paths: [/opt/qemu/lib]

# How this node fences the OTHER node of a pair (see `vmctl ha mode --help`): a fence agent
# from the package fence-agents, with its options. Put secrets into files that only root
# may read. To test this without powering anything off, use `vmctl ha fence-check`.
#fence:
#  agent: fence_ipmilan
#  options:
#    ip: 192.168.1.21
#    username: vmctl
#    lanplus: "1"
#  secret_files:
#    password: /etc/vmctl/fence.secret
#  timeout: 30s

# Maximum memory for guests and replicas together. Default: all memory of the host.
#guest-memory: 6G

# Memory to keep free. vmctl needs copies of guest memory for checkpoints. It makes no
# new copies that would use this memory, and frees existing ones when less than half of
# it is left. A guest without a copy keeps running, but has no checkpoints.
# Default: 5 % of the host's memory, 256M to 2G.
#memory-reserve: 1G

# Directory for the disks of guests, for replicas and for the database. It needs space
# for the disks of its guests and replicas. To change it later, run `vmctl node shutdown`
# and move the directory first.
#state-dir: /var/lib/vmctl

# Directory for the memory of guests and replicas. It must be on a tmpfs that is large
# enough for the memory of all guests; otherwise the agent does not start.
# Default: /dev/shm/vmctl-NAME, where the agent mounts a tmpfs with huge pages.
#ram-dir: /dev/shm/vmctl-node-a

# How checkpoints find dirty pages: auto, uffd-sync or hashing. With auto a self-test
# picks the best method of this kernel.
#dirty-tracking: auto

# Directory for sockets. If you change it, set VMCTL_SOCKET for the command `vmctl`.
#runtime-dir: /run/vmctl

# Watchdog device. It resets this host when nothing else can stop a guest whose lease
# has expired: when the kernel hangs, or when guard and agent are stopped together. It does
# not reset a host that has only lost its network. Leases must last 0.5 s longer than its
# shortest timeout (`vmctl doctor` says how long), and no other program may use it.
# Default: none, so nothing resets this host.
#watchdog: /dev/watchdog

# Address, or path of a socket, on which to serve Prometheus metrics. There is no
# authentication. Default: none.
#metrics: 192.168.1.10:9743

# Alarm thresholds, in the order below: host CPU usage (percent), a guest's usage of its
# own memory (percent), time until guest storage is full, age of a guest's newest
# checkpoint, memory pressure (percent of time stalled), temperature (degrees Celsius),
# NIC errors per minute, guest disk latency, and guest CPU usage (percent). Entries under
# `guests` override them per guest. 100 disables a percentage alarm, and 0 any other.
# When a host reaches balance-cpu or balance-memory percent, `vmctl balance` looks for a
# guest to migrate. CPU usage is averaged over balance-after.
#thresholds:
#  host-cpu: 90
#  guest-memory: 95
#  disk-full: 3d
#  checkpoint-age: 10s
#  memory-pressure: 10
#  temperature: 90
#  network-errors: 10
#  disk-latency: 500ms
#  guest-cpu: 100
#  balance-cpu: 80
#  balance-memory: 90
#  balance-after: 10m
#  guests:
#    - vm: db
#      memory: 99
#      cpu: 90
#      disk-latency: 2s

# Who is notified of every event, and of the beginning and end of every alarm.
# - webhook gets JSON by POST. vmctl repeats it until the server accepts it, and signs it
# if there is a secret_file (a file that only root may read).
# - mail goes to a server: smtp:// with STARTTLS, or smtps://. Default: this host. The
# secret_file has the password of the user.
# - exec starts a program, with the same JSON on its standard input.
# - syslog writes to journald or /dev/log.
# With `least: alarm`, a target gets only alarms. Test your targets with
# `vmctl node notify-test`, and see their state with `vmctl node status`.
# If the agent stops or the host loses power, missing notifications are sent afterwards,
# in order: the newest 512 events and the beginning and end of every alarm, as long as the
# log has them (20,000 events). After a crash, those of the last half minute may arrive
# twice, with the same id. If you change a URL or a path, the new target also gets what
# the old one missed.
# A host without this section, or with only syslog, also sends to the targets of the other
# hosts. `notify: []` sends nothing.
#notify:
#  - webhook: https://alerts.example/vmctl
#    secret_file: /etc/vmctl/webhook.secret
#    least: alarm
#  - mail: anna@example.org, ben@example.org
#    from: vmctl@example.org
#    server: smtp://mail.example.org:587
#    user: vmctl
#    secret_file: /etc/vmctl/mail.secret
#    least: alarm
#  - exec: /usr/local/sbin/page-me
#  - syslog: true

# When the host shuts down or reboots: maximum time to migrate guests to other nodes, or
# to shut them down. Guests that still run after this timeout are killed. Without it,
# each guest gets its own stop timeout.
#shutdown-timeout: 2m

# A node that returns after a failover retains the guest's diverged disks, as it last
# wrote them. kept-copies: how many such copies per guest are always retained, on all
# nodes together (a number, or all). kept-for: the minimum retention of each copy. Without it,
# a copy with writes that the new owner lacked at the failover stays until you remove it. See
# `vmctl vm diverged --help`.
#kept-copies: 2
#kept-for: 168h

# How long this host keeps the site's audit log, and what `vmctl report` needs.
#history-for: 400d

# Log more details. Default: false.
#verbose: true
