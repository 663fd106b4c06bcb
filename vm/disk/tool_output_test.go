package disk

import (
	"fmt"
	"testing"
)

// qemu-img check prints a line for each leaked cluster, and its exit code must survive that.
func TestToolOutputIsBounded(t *testing.T) {
	out, code, err := QEMUImg{Path: "sh"}.run(t.Context(), nil, "-ec", "head -c 33M /dev/zero; head -c 1M /dev/zero >&2; exit 3")
	if message := fmt.Sprint(err); code != 3 || len(out) != 32<<20 || len(message) > 65<<10 {
		t.Errorf("exit code %d, %d bytes of output, and a message of %d", code, len(out), len(message))
	}
}
