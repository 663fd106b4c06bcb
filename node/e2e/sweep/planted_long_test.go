//go:build long

package sweep

import (
	"context"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

// plantedFault is something that a faulty product might do during an operation.
type plantedFault struct {
	name, symptom string
	level         string // the guest's protection, if it is not the sweep's usual one
	changes       facts  // what the operation claims to do
	fault         fault  // injected when the operation has replied
	plant         func(ctx context.Context, c *call, guest api.VM, background *sync.WaitGroup) error
}

func doNothing(context.Context, *call, api.VM, *sync.WaitGroup) error { return nil }

var plantedFaults = []plantedFault{
	{name: "second copy", symptom: "web ran twice", plant: func(ctx context.Context, c *call, v api.VM, _ *sync.WaitGroup) error {
		ctx, cancel := context.WithCancel(ctx)
		qemu := exec.CommandContext(ctx, c.B.DefaultQEMUPath(), "-name", v.Name, "-uuid", v.UUID, "-nodefaults", "-display", "none", "-serial", "null",
			"-m", "16", "-snapshot", "-drive", "if=virtio,format=raw,file.locking=off,file="+v.Disks[0].Path)
		err := qemu.Start()
		if err == nil {
			defer func() { _ = qemu.Wait() }() // it is killed
			err = c.await(ctx, c.checkHistoriesFail)
		}
		cancel()
		return err
	}},
	{name: "lost write", symptom: "web has lost writes", plant: overwriteStopped(sectorSize)},
	{name: "corrupt disk", symptom: "web has read wrong data", plant: overwriteStopped(128 * sectorSize)},
	{name: "false success", symptom: "has reported success, but web/data", changes: facts{"web/data": "1048576"}, plant: doNothing},
	{name: "half done", symptom: "half done", changes: facts{"web/data": "1048576", "web": "web-new"},
		plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
			return errors.Join(addDisk(ctx, c), errInterrupted)
		}},
	{name: "different replica", symptom: "the replica of web differs", plant: func(_ context.Context, _ *call, v api.VM, _ *sync.WaitGroup) error {
		return overwrite(v.Disks[0].Path, 128*sectorSize) // the partner would notice a write to its own image, and repair it
	}},
	{name: "empty disk", symptom: "lacks the data of its image", changes: facts{"web/data": "1048576"},
		plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
			c.content = wholeOrAbsent
			return addDisk(ctx, c)
		}},
	{name: "deleted disk", symptom: "no host has kept the data", plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
		c.content = alwaysKept
		return errors.Join(addImage(ctx, c), removeDisk(ctx, c))
	}},
	{name: "leftover image", symptom: "leftover file of web", plant: func(_ context.Context, _ *call, v api.VM, _ *sync.WaitGroup) error {
		return os.WriteFile(filepath.Join(filepath.Dir(v.Disks[0].Path), "disk0-2.raw"), nil, 0o600)
	}},
	{name: "leftover file", symptom: "leftover file", plant: func(_ context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
		return os.WriteFile(filepath.Join(c.pools[c.B], "staged"), nil, 0o600)
	}},
	{name: "endless job", symptom: "jobs remain", level: "none", plant: func(ctx context.Context, c *call, _ api.VM, background *sync.WaitGroup) error {
		background.Go(func() { _, _ = c.client.Act(context.WithoutCancel(ctx), c.name, api.Stop, time.Hour) }) // the guest ignores its power button
		return c.await(ctx, func() error {
			if jobs, err := c.client.Jobs(ctx); len(jobs) == 0 {
				return errors.Join(err, errors.New("the stop has not begun"))
			}
			return nil
		})
	}},
	{name: "unprotected", symptom: "does not report PROTECTED", plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
		if err := c.partition(ctx, c.A, []*lab.Host{c.B}); err != nil {
			return err
		}
		return c.awaitUnhealthy(ctx)
	}},
	{name: "alarm", symptom: "has the alarm witness-lost", changes: facts{"web": ""},
		plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
			return errors.Join(removeGuest(ctx, c), c.cutPower(ctx, c.Witness), c.awaitUnhealthy(ctx))
		}},
	{name: "false diverged disk", symptom: "false diverged disks", plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
		err := c.inject(ctx, staysDead+"-a", []string{c.id}, false)
		clear(c.failed) // as if the failover had had no cause
		return errors.Join(err, errorOf(c.settle(ctx, nil)))
	}},
	{name: "no failover", symptom: "no failover while a is dead", fault: staysDead + "-a",
		plant: func(ctx context.Context, c *call, _ api.VM, _ *sync.WaitGroup) error {
			return c.cutPower(ctx, c.Witness)
		}},
}

var errInterrupted = errors.New("interrupted")

func (s *site) checkHistoriesFail() error {
	if err := s.checkHistories(); err == nil || !strings.Contains(err.Error(), "ran twice") {
		return errors.New("the second copy has not written yet")
	}
	return nil
}

func (s *site) awaitUnhealthy(ctx context.Context) error {
	return s.await(ctx, func() error {
		if status, err := s.clients[s.A].Status(ctx); len(status.Node.Alarms) == 0 {
			return errors.Join(err, errors.New("the node has no alarm yet"))
		}
		return nil
	})
}

func overwrite(path string, offset int64) error {
	file, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	return errors.Join(errorOf(file.WriteAt(make([]byte, sectorSize), offset)), file.Close())
}

// overwriteStopped zeroes a sector of the guest's disk between two of its boots.
func overwriteStopped(offset int64) func(context.Context, *call, api.VM, *sync.WaitGroup) error {
	return func(ctx context.Context, c *call, v api.VM, _ *sync.WaitGroup) error {
		err := errors.Join(kill(ctx, c), overwrite(v.Disks[0].Path, offset), overwrite(c.imagesOf(c.B, v.UUID)[0], offset))
		return errors.Join(err, start(ctx, c))
	}
}

// TestPlantedFaults shows that each check can fail.
func TestPlantedFaults(t *testing.T) {
	for _, planted := range plantedFaults {
		t.Run(planted.name, func(t *testing.T) {
			t.Parallel()
			var background sync.WaitGroup
			defer background.Wait()
			s, err := newSite(t.Context(), 2)
			if err != nil {
				t.Fatal(err)
			}
			defer func() {
				if err := s.close(); err != nil {
					t.Error(err)
				}
			}()
			if err := s.runPlanted(t.Context(), planted, &background); err == nil || !strings.Contains(err.Error(), planted.symptom) {
				t.Errorf("want the checks to report %q, got: %v", planted.symptom, err)
			}
		})
	}
}

func (s *site) runPlanted(ctx context.Context, planted plantedFault, background *sync.WaitGroup) error {
	c, before, changes, err := s.stage(ctx, operation{level: planted.level, changes: func(*call) facts { return planted.changes }})
	if err != nil {
		return err
	}
	guest, err := c.client.VM(ctx, c.name)
	if err != nil {
		return err
	}
	plantErr := planted.plant(ctx, c, guest, background)
	if plantErr != nil && !errors.Is(plantErr, errInterrupted) {
		return errors.New("the fault was not planted: " + strings.ReplaceAll(plantErr.Error(), planted.symptom, "..."))
	}
	s.patience = min(s.patience, 5**lease) // most checks fail only when it has run out
	if planted.fault != "" {
		return s.inject(ctx, planted.fault, protectedRunners(before, before), false)
	}
	return s.check(ctx, func(now facts) error { return checkAtomic(now, before, changes, plantErr == nil, s.failed) })
}

// TestVCPUDump tests the lab's diagnostics for a hung guest.
func TestVCPUDump(t *testing.T) {
	ctx := t.Context()
	s, err := newSite(ctx, 2)
	if err != nil {
		t.Fatal(err)
	}
	defer s.close()
	_, _, _, err = s.stage(ctx, operation{level: "none", changes: func(*call) facts { return nil }})
	guest, showErr := s.clients[s.A].VM(ctx, sweptGuest)
	if err := errors.Join(err, showErr); err != nil {
		t.Fatal(err)
	}
	if dump, err := s.A.KillAgentAndDumpVCPUs(ctx, guest.UUID); err != nil || strings.Count(dump, "EIP=") != 2 {
		t.Errorf("want the registers twice, got: %s (%v)", dump, err)
	}
}
