package cluster

import (
	"fmt"
	"strings"
	"testing"

	"vmctl/vm/specs"
)

func TestSilentNodeIsNotCalledTooOld(t *testing.T) {
	spec := specs.Spec{Description: "front"}
	silent, old := NodeInfo{}.CheckSupportsSpec(spec), NodeInfo{CPUs: 2}.CheckSupportsSpec(spec)
	if silent == nil || strings.Contains(silent.Error(), "upgrade") || !strings.Contains(fmt.Sprint(old), "upgrade") {
		t.Errorf("a silent node gives %q, and an old one %q", silent, old)
	}
}
