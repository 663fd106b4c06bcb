name: web
uuid: 1b4e28ba-2fa1-11d2-883f-0016d3cca427
cpus: 2
memory: 1.5G
machine: pc-q35-7.2
cpu: max
accel: tcg
disks:
  - {name: root, size: 10G, format: qcow2, image: /images/debian.qcow2}
  - {path: /dev-disks/data.raw}
nics:
  - {type: user, forward: ["tcp:127.0.0.1:8080:80"]}
  - {bridge: br0, mac: "52:54:00:00:00:01"}
kernel: /boot/vmlinuz
initrd: /boot/initrd
append: console=ttyS0 quiet
protection: {level: resume, interval_seconds: 0.5, resync_rate: 50M}
restart: {policy: always, attempts: 5, window_seconds: 60, backoff_seconds: 1}
isolation: stop
recovery: {action: restart, priority: 5, after: [db, cache], attempts: 2, backoff_seconds: 3, failback: when-synced, settle_seconds: 30, home: a}
autostart: true
pvpanic: false
