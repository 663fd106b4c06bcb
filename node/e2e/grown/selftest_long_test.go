//go:build long

package grown

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
	"vmctl/packaging/lab/drive"
)

func newPairWithWitness(t *testing.T) *cluster {
	c := newLab(t, 2)
	c.must(c.FormCluster(t.Context()))
	c.applyLeaseFlag()
	return c
}

// selftest tests node a, and calls plant with the guest's UUID when a phase begins.
func (c *cluster) selftest(phase string, plant func(uuid string)) (api.SelftestReport, error) {
	return c.A.API().Selftest(c.t.Context(), func(report api.SelftestReport) error {
		if report.Phase == phase {
			v, err := c.A.API().VM(c.t.Context(), report.Guest)
			c.must(err)
			phase = ""
			plant(v.UUID)
		}
		return nil
	})
}

func (c *cluster) expectNoSelftestGuest() {
	c.t.Helper()
	c.eventually(func() error {
		for _, h := range c.LiveNodes() {
			dirs, _ := os.ReadDir(filepath.Join(h.StateDir(), "guests"))
			if status := c.run(h, "status"); strings.Contains(status, "selftest-") || len(dirs) > c.guests {
				return fmt.Errorf("%s has %d guest directories, and says %s", h.Name, len(dirs), status)
			}
		}
		return nil
	})
}

func TestSelftest(t *testing.T) {
	for nodes, form := range map[int]func(*testing.T) *cluster{2: newPairWithWitness, 3: func(t *testing.T) *cluster { return newCluster(t, 3) }} {
		t.Run(fmt.Sprint(nodes, " hosts"), func(t *testing.T) {
			c := form(t)
			c.run(c.A, "pool add fast dir:"+t.TempDir())
			c.startFirmwareGuest(c.A, "till", "resume")
			out := c.run(c.B, "selftest")
			t.Log(out)
			if strings.Count(out, "data intact") != nodes*(2*nodes-1) || !strings.Contains(out, "0 skipped, 0 failed") || !strings.Contains(out, "pool fast") {
				t.Error("some checks are missing")
			}
			c.expectNoSelftestGuest()
			if till, err := c.A.API().VM(t.Context(), "till"); err != nil || till.Epoch != 1 || strings.Contains(c.run(c.A, "events --vm till"), "lease-expired") {
				t.Errorf("the other guest was disturbed: %+v, %v", till, err)
			}
			if support, err := c.A.API().SupportReport(t.Context()); !strings.Contains(support.Files["selftest.json"], "failover to") {
				t.Errorf("the support report has %q (%v)", support.Files["selftest.json"], err)
			}
		})
	}
}

func TestSelftestFindsPlantedFaults(t *testing.T) {
	c := newLab(t, 2)
	slow, err := c.A.MountPoolDrive("slow", drive.Config{Size: 16 << 30})
	c.must(err)
	c.must(errors.Join(c.B.InstallIncompatibleQEMUWrapper(), c.FormCluster(t.Context())))
	expectFailure := func(subject, advice string) func(api.SelftestReport, error) {
		return func(report api.SelftestReport, err error) {
			t.Helper()
			failed := slices.DeleteFunc(slices.Clone(report.Checks), func(check api.SelftestCheck) bool { return check.Grade != api.GradeFailed })
			if err != nil || report.Verdict != api.GradeFailed || len(failed) != 1 || failed[0].Subject != subject || !strings.Contains(failed[0].Advice, advice) {
				t.Errorf("got %+v, %v; want only %q to fail, with the advice %q", report, err, subject, advice)
			}
			c.expectNoSelftestGuest()
		}
	}
	expectFailure("dirty pages", "dirty-tracking: hashing")(c.selftest("checkpoint pause", func(uuid string) {
		ram, err := os.OpenFile(filepath.Join(c.A.GuestRAMDir(), uuid+".ram"), os.O_WRONLY, 0)
		c.must(err)
		_, err = ram.WriteAt([]byte("unseen"), 0xa8000) // no tracker sees another process's write
		c.must(errors.Join(err, ram.Close()))
	}))

	c.run(c.A, "pool add slow dir:"+slow.MountPoint())
	c.must(slow.SetSpeed(drive.Speed{FlushTime: 150 * time.Millisecond}))
	expectFailure("flush in pool slow", "SSD")(c.selftest("", nil))
	c.must(slow.SetSpeed(drive.Speed{}))

	c.must(c.B.SetIncompatibleQEMU(true))
	expectFailure("migration to b", "the same QEMU")(c.selftest("", nil)) // the agents remember that the state loads
	for _, h := range c.LiveNodes() {
		c.must(errors.Join(h.KillAgent(), h.StartAgent(t.Context())))
	}
	c.runSoon(c.A, "--node b status")
	expectFailure("resume on b", "the same QEMU")(c.selftest("", nil))
	c.expectRefusal(c.A, "selftest --node a", "1 check failed")
}

func TestInterruptedSelftestLeavesNothing(t *testing.T) {
	c := newPairWithWitness(t)
	restart := func(string) { c.must(errors.Join(c.A.KillAgent(), c.A.StartAgent(t.Context()))) }
	powerCycle := func(string) { c.must(errors.Join(c.A.PowerCut(t.Context()), c.A.PowerOn(t.Context()))) }
	cancel := func(string) {
		jobs, err := c.A.API().Jobs(t.Context())
		c.must(err)
		c.must(c.A.API().CancelJob(t.Context(), jobs[slices.IndexFunc(jobs, func(j api.Job) bool { return strings.Contains(j.Operation, "temporary guest") })].ID))
	}
	for phase, interrupt := range map[string]func(string){
		"resume on b": restart, "checkpoint pause": powerCycle, "migration from b": powerCycle, "failover to b": cancel,
	} {
		c.eventually(func() error { _, err := c.A.API().OnNode(t.Context(), "b"); return err })
		if report, err := c.selftest(phase, interrupt); err == nil {
			t.Errorf("%s: the test has ended with %+v", phase, report)
		}
		c.expectNoSelftestGuest()
	}
}

func TestDrill(t *testing.T) {
	c := newCluster(t, 3)
	c.startShop(c.A, "--replica-on", "b")
	c.startFirmwareGuest(c.A, "till", "restart")
	drill := "ha drill " + c.shop.Name
	if out := c.run(c.Node("c"), drill); !strings.Contains(out, "resumed on b") || !strings.Contains(out, "migrated back to a") {
		t.Errorf("the drill says %q", out)
	}
	c.expectShopOn(c.A, time.Now())
	if list := c.run(c.A, "vm diverged "+c.shop.Name); !strings.Contains(list, "has no diverged disks") {
		t.Errorf("the drill has lost writes: %s", list)
	}
	c.expectRefusal(c.A, "ha drill till", "--abrupt")
	c.expectOutput(c.A, "ha drill till --abrupt --stay", "began to boot")

	for name, fail := range map[string]func(owner, partner *lab.Host) error{
		"the owner's agent dies":  func(owner, _ *lab.Host) error { return errors.Join(owner.KillAgent(), owner.StartAgent(t.Context())) },
		"the owner loses power":   func(owner, _ *lab.Host) error { return owner.PowerCut(t.Context()) },
		"the partner loses power": func(_, partner *lab.Host) error { return partner.PowerCut(t.Context()) },
	} {
		_, err := c.WaitUntilProtected(t.Context(), c.guests, patience)
		c.must(err)
		owner, partner := c.shopHosts()
		var command sync.WaitGroup
		command.Go(func() { _, _ = owner.RunVmctl(t.Context(), "ha", "drill", c.shop.Name, "--stay") })
		_, err = owner.WaitForGuestState(t.Context(), patience, func(v api.VM) error {
			if v.State != "paused" && v.State != api.StateFrozen {
				return errors.New("it is " + v.State)
			}
			return nil
		})
		c.must(errors.Join(err, fail(owner, partner)))
		command.Wait()
		if status, err := c.WaitForGuestResponse(t.Context(), patience); err != nil || status.Token != c.bootID {
			t.Fatalf("%s: the guest has not continued: %+v, %v", name, status, err)
		}
		for _, h := range []*lab.Host{owner, partner} {
			if !slices.Contains(c.LiveNodes(), h) {
				c.must(h.PowerOn(t.Context()))
			}
		}
	}
}

func TestCommandsDuringADrill(t *testing.T) {
	c := newPairWithWitness(t)
	c.startFirmwareGuest(c.A, "till", "resume")
	c.run(c.A, "vm set till --home b")
	c.run(c.A, "ha drill till")
	if spec := c.run(c.A, "vm show till"); !strings.Contains(spec, "home: b") {
		t.Errorf("the drill has moved the guest's home: %s", spec)
	}
	for _, command := range []string{"node maintenance on", "vm kill till"} {
		_, err := c.WaitUntilProtected(t.Context(), 1, patience)
		c.must(err)
		var drill sync.WaitGroup
		drill.Go(func() { _, _ = c.A.RunVmctl(t.Context(), "ha", "drill", "till", "--stay") })
		c.expectOutput(c.A, "status", "for a failover drill")
		if _, err := c.A.RunVmctl(t.Context(), strings.Fields(command)...); err != nil {
			t.Error(err)
		}
		drill.Wait()
		c.run(c.A, "node maintenance off")
	}
}

func TestSelftestMeetsMaintenance(t *testing.T) {
	c := newPairWithWitness(t)
	report, err := c.selftest("checkpoint pause", func(string) { _, _ = c.B.RunVmctl(t.Context(), "node", "maintenance", "on") })
	if err != nil || report.Verdict == api.GradeFailed {
		t.Errorf("got %+v, %v", report, err)
	}
	if out := c.run(c.A, "selftest"); !strings.Contains(out, "INCOMPLETE") {
		t.Errorf("without a partner, it says %s", out)
	}
}

func TestSelftestFailsOverToAHostThatPassed(t *testing.T) {
	c := newLab(t, 3)
	c.must(errors.Join(c.Node("c").InstallIncompatibleQEMUWrapper(), c.Node("c").SetIncompatibleQEMU(true)))
	c.form()
	report, err := c.selftest("", nil)
	grades := map[string]string{}
	for _, check := range report.Checks {
		grades[check.Subject] = check.Grade
	}
	if grade := grades["failover to b"]; err != nil || grades["resume on c"] != api.GradeFailed || grade != api.GradeOK && grade != api.GradeWarning {
		t.Errorf("got %+v, %v", report, err)
	}
}
