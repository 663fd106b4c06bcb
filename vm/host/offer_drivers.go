package host

import (
	"context"
	"fmt"
	"os/exec"
	"slices"
	"strings"
)

// viewDrivers show a disk as it was while its guest writes on.
var viewDrivers = []string{"copy-before-write", "snapshot-access"}

// Lacks names what a program of QEMU does not have of the block drivers that a snapshot of a
// running guest needs: RHEL's opens those of a list only, and these are not on it.
func Lacks(ctx context.Context, program string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, askBound)
	defer cancel()
	out, err := exec.CommandContext(ctx, program, "-drive", "format=help").Output()
	if err != nil {
		return nil, fmt.Errorf("ask QEMU for its block drivers (%s -drive format=help): %w", program, err)
	}
	has := strings.Fields(string(out))
	return slices.DeleteFunc(slices.Clone(viewDrivers), func(name string) bool { return slices.Contains(has, name) }), nil
}
