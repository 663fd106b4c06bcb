package doctor

import (
	"vmctl/vm"
	"vmctl/vm/ptrace"
	"vmctl/vm/specs"
)

func checkSATACommits() Finding {
	host, _ := vm.ProbeHost(specs.AccelTCG) // checkQEMU reports any error
	return checkWriteThrough(ptrace.Check(), host.Info().Capabilities.LacksFlushFilter)
}

// checkWriteThrough reports how the agent can make the writes to SATA disks durable.
func checkWriteThrough(forbidden error, lacksFlushFilter bool) Finding {
	const subject = "SATA commits"
	const remedy = "; run vmctl as root, with kernel.yama.ptrace_scope below 3 and no security policy that denies ptrace, or use virtio disks"
	switch {
	case forbidden != nil && lacksFlushFilter:
		return Finding{GradeWarning, subject, "ptrace does not work: " + oneLine(forbidden), "`vmctl vm start` refuses guests with SATA disks" + remedy}
	case forbidden != nil:
		return Finding{GradeWarning, subject, "ptrace does not work: " + oneLine(forbidden), "SATA disks are flushed after each write, which is slow" + remedy}
	case lacksFlushFilter:
		return Finding{GradeOK, subject, "each write to a SATA disk is durable; with this QEMU, the disk must be raw", ""}
	}
	return Finding{GradeOK, subject, "each write to a SATA disk is durable", ""}
}
