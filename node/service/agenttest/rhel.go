package agenttest

import (
	"os"
	"path/filepath"

	"vmctl/vm/host"
)

// UseRHELsBlockDrivers restarts the agent with a QEMU that reports only the block drivers of RHEL.
func (n *Agent) UseRHELsBlockDrivers() {
	n.T.Helper()
	program := filepath.Join(n.Site.dir, "qemu-kvm")
	script := "#!/bin/sh\ncase \"$*\" in *format=help) echo 'Supported formats: blkdebug file nbd null-co qcow2 raw' ;; esac\n"
	n.Must(os.WriteFile(program, []byte(script), 0o700))

	n.host.Capabilities = host.NewQEMUProber(program, nil)
	n.Site.Start(n.machine.name)
}
