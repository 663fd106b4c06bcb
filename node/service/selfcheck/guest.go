package selfcheck

import (
	"cmp"
	"context"
	_ "embed"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"go.yaml.in/yaml/v4"
	"golang.org/x/sys/unix"

	"vmctl/node/api"
	"vmctl/vm"
	"vmctl/vm/specs"
	"vmctl/vm/wait"
)

//go:embed guest/kernel.bin
var kernel []byte

// stepTimeout limits each wait for the guest. An emulated host needs most of it.
const stepTimeout = 90 * time.Second

// startGuest creates and starts the test guest, with a disk in each of the pools.
func (t *trial) startGuest(ctx context.Context, pools []string) error {
	fd, err := unix.MemfdCreate("selftest", unix.MFD_CLOEXEC) // it vanishes with the agent
	if err != nil {
		return fmt.Errorf("provide the guest's kernel: %w", err)
	}
	file := os.NewFile(uintptr(fd), "kernel")
	defer file.Close()
	if _, err := file.Write(kernel); err != nil {
		return fmt.Errorf("provide the guest's kernel: %w", err)
	}
	spec := specs.Spec{
		Name: t.report.Guest, UUID: t.id, Memory: 48 * specs.MiB, Kernel: fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), fd),
		Description: "A temporary guest of `vmctl selftest`, which removes it.", Labels: map[string]string{testerLabel: t.report.Node},
		Virtio: specs.VirtioLegacy, Hotplug: new(false), Vhost: new(false), GuestAgent: new(false),
		NICs:    []specs.NIC{{Type: specs.NICUser}}, // QEMU discards its frames, which are not IP
		Restart: specs.Restart{Policy: specs.RestartNever}, Recovery: specs.Recovery{Pinned: true},
		// Later checks turn the protection on step by step. The guest has no data that needs encryption.
		Protection: specs.Protection{Level: specs.ProtectNone, Durable: new(false), AllowUnencrypted: true},
	}
	for _, pool := range pools {
		spec.Disks = append(spec.Disks, specs.Disk{Size: 4 * specs.MiB, Pool: pool, ReplicaPool: specs.LocalPool})
	}
	text, _ := yaml.Marshal(spec) // a spec always encodes
	if _, err := t.agent.CreateAndStart(ctx, text); err != nil {
		return err
	}
	output, err := t.awaitComparisons(ctx)
	if found, all := strings.Count(output, "attached\n"), len(pools)+1; err == nil && found != all {
		return fmt.Errorf("the guest finds %d of its %d devices", found, all)
	}
	return err
}

// checkContinues fails unless the guest has kept its memory and its disks on its way to a node.
func (t *trial) checkContinues(ctx context.Context, node string) error {
	v, err := t.await(ctx, func(v api.VM) bool { return v.Owner == node && v.State == string(vm.StateRunning) })
	if err == nil && v.Booted {
		return errors.New("the guest was booted on " + node + ", and has lost its memory")
	} else if err == nil {
		_, err = t.awaitComparisons(ctx)
	}
	return err
}

// awaitComparisons waits until the guest has compared its memory and disks twice more, and returns its serial output.
func (t *trial) awaitComparisons(ctx context.Context) (output string, err error) {
	before := -1
	if _, timeout := t.await(ctx, func(api.VM) bool {
		if output, err = t.serialOutput(ctx); err == nil && before < 0 {
			before = strings.Count(output, "right\n")
		}
		return err == nil && (strings.Contains(output, "wrong\n") || strings.Count(output, "right\n") >= before+2)
	}); timeout != nil {
		return "", fmt.Errorf("the guest does no work: %w", cmp.Or(err, timeout))
	}
	if strings.Contains(output, "wrong\n") {
		return "", errors.New("the guest finds wrong data in its memory or on its disks")
	}
	return output, nil
}

func (t *trial) serialOutput(ctx context.Context) (string, error) {
	log, err := t.agent.Logs(ctx, t.id, false)
	if err != nil {
		return "", err
	}
	defer log.Close()
	output, err := io.ReadAll(log)
	return string(output), err
}

// await polls the guest until a condition holds. After stepTimeout, it fails with the guest's state.
func (t *trial) await(ctx context.Context, holds func(api.VM) bool) (v api.VM, err error) {
	for end := time.Now().Add(stepTimeout); time.Now().Before(end); wait.Sleep(ctx, 100*time.Millisecond) {
		v, err = t.agent.VM(ctx, t.id)
		if err == nil && holds(v) || ctx.Err() != nil || err != nil && api.AsError(err).Code == api.NotFound {
			return v, cmp.Or(ctx.Err(), err)
		}
	}
	state := strings.TrimSpace(v.State + " on " + v.Owner + " " + v.Reason)
	if r := v.Replica; r != nil {
		state += strings.TrimSpace(", and its replica on " + r.Node + " is " + r.State + " " + cmp.Or(r.Lacks, r.Reason))
	}
	return v, cmp.Or(err, fmt.Errorf("after %v it is %s", stepTimeout, state))
}

// removeGuest leaves a guest that it cannot remove to Service.Run on that guest's owner.
func (t *trial) removeGuest(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, cleanupInterval)
	defer cancel()
	if err := t.agent.Remove(ctx, t.id, true); err != nil && api.AsError(err).Code != api.NotFound {
		t.add(api.SelftestCheck{Grade: api.GradeWarning, Subject: "cleanup", Found: err.Error(), Advice: "None is needed: its owner tries again."})
	}
}
