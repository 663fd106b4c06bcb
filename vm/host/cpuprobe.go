package host

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"slices"
	"strings"
)

const probeCommands = `{"execute":"qmp_capabilities"}
{"execute":"query-cpu-model-expansion","arguments":{"type":"static","model":{"name":"max"}}}
{"execute":"quit"}
`

// probeCPU starts QEMU without a machine and returns the CPU features that accel supports on this
// host.
func probeCPU(ctx context.Context, program, accel string) (CPUSupport, error) {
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
	return CPUSupport{}, fmt.Errorf("ask QEMU for the CPU features of %s: %w: %s", accel, err, bytes.TrimSpace(stderr.Bytes()))
}

// parseCPUSupport extracts the expanded CPU model from the QMP replies.
func parseCPUSupport(replies []byte) (s CPUSupport) {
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
		for _, feature := range trackedFeatures() {
			if props[feature] == true {
				s.Features = append(s.Features, feature)
			}
		}
	}
	return s
}

// trackedFeatures returns all CPU features that vmctl uses: those of the x86-64 levels, such as
// x86-64-v3, and the optional cryptography and mitigation features.
func trackedFeatures() []string {
	features := slices.Concat(cryptoFeatures, mitigationFeatures)
	for _, l := range cpuLevels {
		features = append(features, l.adds...)
	}
	return features
}
