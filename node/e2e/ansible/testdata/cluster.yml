- hosts: nodes
  gather_facts: false
  roles:
    - role: vmctl.hosts.cluster
      tags: cluster
  tasks:
    - name: Create the guests
      vmctl.hosts.guest:
        name: "{{ item.name }}"
        state: "{{ state | default('started') }}"
        socket: "{{ vmctl_socket }}"
        spec: {memory: 32M, disks: [{size: 16M}], protection: {level: restart}, recovery: {apart_from: "{{ item.apart }}"}}
      loop: [{name: till, apart: []}, {name: scale, apart: [till]}]
      run_once: true
      tags: guest
