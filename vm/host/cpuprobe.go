package host

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"strings"

	"vmctl/vm/specs"
)

const probeCommands = `{"execute":"qmp_capabilities"}
{"execute":"query-cpu-model-expansion","arguments":{"type":"static","model":{"name":"max"}}}
{"execute":"quit"}
`

// probeCPU starts QEMU without a machine and returns the CPU features that accel supports on this
// host.
func probeCPU(ctx context.Context, program, accel string) (specs.CPUSupport, error) {
	qemu := exec.CommandContext(ctx, program, "-machine", "none", "-accel", accel, "-nodefaults", "-no-user-config", "-display", "none", "-qmp", "stdio")
	qemu.Stdin = strings.NewReader(probeCommands)
	var stderr bytes.Buffer
	qemu.Stderr = &stderr
	out, err := qemu.Output()
	if support := parseCPUSupport(out); support.FeaturesKnown() {
		if accel == "kvm" {
			support.PhysBits = PhysBits()
		}
		return support, nil
	} else if err == nil {
		err = errors.New("the answer has no CPU model")
	}
	return specs.CPUSupport{}, fmt.Errorf("ask QEMU for the CPU features of %s: %w: %s", accel, err, bytes.TrimSpace(stderr.Bytes()))
}

// parseCPUSupport extracts the expanded CPU model from the QMP replies.
func parseCPUSupport(replies []byte) (s specs.CPUSupport) {
	for line := range bytes.Lines(replies) {
		var reply struct {
			Return struct {
				Model struct{ Props map[string]any }
			}
		}
		err := json.Unmarshal(line, &reply)
		props := reply.Return.Model.Props
		if err != nil || props == nil {
			continue
		}
		s.Vendor, _ = props["vendor"].(string)
		for _, feature := range specs.TrackedCPUFeatures() {
			if props[feature] == true {
				s.Features = append(s.Features, feature)
			}
		}
	}
	return s
}
