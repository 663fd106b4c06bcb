package selfcheck

import (
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"

	"vmctl/ha"
	"vmctl/node/api"
	"vmctl/node/drives"
	"vmctl/node/events"
	"vmctl/node/service"
	"vmctl/vm/network"
	"vmctl/vm/specs"
)

// trial is one run of the self-test.
type trial struct {
	agent      *api.Client
	id         string // the UUID of its guest
	status     api.Status
	report     api.SelftestReport
	onProgress func(api.SelftestReport)
}

func (t *trial) add(check api.SelftestCheck) {
	check.Found = events.JoinLines(check.Found)
	t.report.Checks = append(t.report.Checks, check)
	t.onProgress(t.report)
}

func (t *trial) skip(subject, why string) {
	t.add(api.SelftestCheck{Grade: api.GradeSkipped, Subject: subject, Found: why})
}

// check makes one check, and reports whether the guest is still of use. An error fails the check.
func (t *trial) check(ctx context.Context, subject string, do func() (api.SelftestCheck, error)) (ok bool) {
	t.report.Phase = subject
	t.onProgress(t.report)
	result, err := do()
	if ctx.Err() != nil {
		return false
	}
	if err != nil {
		e := api.AsError(err)
		result = api.SelftestCheck{Grade: api.GradeFailed, Found: e.Message, Advice: "See `vmctl doctor` and `vmctl events --vm " + t.report.Guest + "`."}
	}
	if result.Grade == api.GradeFailed {
		if node := t.newlyDrainedNode(ctx); node != "" {
			t.skip(subject, "node "+node+" has gone into maintenance")
			return false
		}
	}
	if err != nil && t.wasBootedElsewhere(ctx) {
		result.Advice = adviceOnResume
	}
	result.Subject = subject
	t.add(result)
	return result.Grade != api.GradeFailed
}

func (t *trial) wasBootedElsewhere(ctx context.Context) bool {
	v, err := t.agent.VM(ctx, t.id)
	return err == nil && v.Booted && v.Epoch > 1
}

// newlyDrainedNode returns a node whose maintenance has begun during the test, or "".
func (t *trial) newlyDrainedNode(ctx context.Context) string {
	now, err := t.agent.Status(ctx)
	for i := 0; err == nil && now.Cluster != nil && t.status.Cluster != nil && i < len(now.Cluster.Members); i++ {
		for _, before := range t.status.Cluster.Members {
			if m := now.Cluster.Members[i]; m.Name == before.Name && m.State == api.MemberMaintenance && before.State != m.State {
				return m.Name
			}
		}
	}
	return ""
}

func (t *trial) run(ctx context.Context) (err error) {
	if t.status, err = t.agent.Status(ctx); err != nil {
		return err
	}
	pools := t.checkDrives(ctx)
	if t.status.Node.Maintenance {
		t.skip("guest", "the node is in maintenance")
		return nil
	}
	if !t.check(ctx, "guest", func() (api.SelftestCheck, error) {
		return judgeAccelerator(t.status.Node.Accel), t.startGuest(ctx, pools)
	}) {
		return nil
	}
	if partners := t.partners(); len(partners) == 0 {
		t.skip("checkpoints, migration and failover", "they need a second host in service")
	} else if partner := t.checkPartners(ctx, partners, pools); partner == "" {
		t.skip("remaining checks", "they depend on one that has not passed")
	} else {
		t.check(ctx, "failover to "+partner, func() (api.SelftestCheck, error) {
			if result, err := t.replicateTo(ctx, partner); err != nil { // a later partner may have failed
				return result, err
			}
			return t.failOver(ctx)
		})
	}
	return nil
}

// checkPartners migrates the guest to each partner and back. It returns one that has passed, or "" if the test cannot continue.
func (t *trial) checkPartners(ctx context.Context, partners, pools []string) (passed string) {
	for _, partner := range partners {
		if !t.check(ctx, "resume on "+partner, func() (api.SelftestCheck, error) { return t.replicateTo(ctx, partner) }) {
			continue
		}
		if passed == "" { // only now are the disks certain to be in their pools
			t.checkCheckpoints(ctx, pools)
		}
		if !t.migrateTo(ctx, partner, "migration to "+partner) || !t.migrateTo(ctx, t.report.Node, "migration from "+partner) {
			return ""
		}
		passed = partner
	}
	return passed
}

// partners returns the other hosts that can take the guest.
func (t *trial) partners() (names []string) {
	for i := 0; t.status.Cluster != nil && i < len(t.status.Cluster.Members); i++ {
		switch m := t.status.Cluster.Members[i]; {
		case m.Name == t.report.Node:
		case m.State == api.MemberMaintenance || m.State == api.MemberDown:
			t.skip("resume on "+m.Name, "that node is out of service")
		case !m.Reachable:
			t.add(api.SelftestCheck{Grade: api.GradeFailed, Subject: "resume on " + m.Name, Found: "it is unreachable", Advice: "See `vmctl cluster status`."})
		case m.Version != t.status.Node.Version: // it might never remove a guest that was left there
			t.skip("resume on "+m.Name, "that node runs another version of vmctl")
		default:
			names = append(names, m.Name)
		}
	}
	return names
}

// checkDrives times the flushes of each pool, and returns those in which the guest gets a disk.
func (t *trial) checkDrives(ctx context.Context) (pools []string) {
	lease := ha.DefaultLeaseTiming().Lease
	if t.status.Cluster != nil {
		lease = service.Seconds(t.status.Cluster.LeaseSeconds)
	}
	for _, pool := range t.status.Node.Pools {
		subject := "flush in pool " + pool.Name
		switch dir, isDirectory := strings.CutPrefix(pool.Location, "dir:"); {
		case pool.Problem != "":
			t.add(api.SelftestCheck{Grade: api.GradeFailed, Subject: subject, Found: pool.Problem, Advice: "See `vmctl pool ls`."})
			continue
		case isDirectory:
			t.check(ctx, subject, func() (api.SelftestCheck, error) {
				times, err := drives.TimeFlushes(ctx, dir)
				return judgeFlushes(times, pool.Name == specs.LocalPool, lease), err
			})
		default:
			t.skip(subject, "only directories are timed")
		}
		if !pool.Shared && len(pools) == specs.MaxDisks {
			t.skip("dirty pages in pool "+pool.Name, "the guest cannot have more disks")
		} else if !pool.Shared { // a guest with a shared disk has no checkpoints
			pools = append(pools, pool.Name)
		}
	}
	return pools
}

// replicateTo waits until a node has the guest's replica, and has tried to load its state.
func (t *trial) replicateTo(ctx context.Context, node string) (api.SelftestCheck, error) {
	protection := specs.Protection{Level: specs.ProtectResume}
	if t.status.Cluster.Grown {
		protection.ReplicaOn = node
	}
	patch, _ := json.Marshal(map[string]any{"protection": protection})
	if _, err := t.agent.Change(ctx, t.id, patch); err != nil {
		return api.SelftestCheck{}, err
	}
	v, err := t.await(ctx, func(v api.VM) bool {
		r := v.Replica
		return r != nil && r.Node == node && r.Trial != nil && (r.Trial.State == api.TrialRefused || v.Covered() == specs.ProtectResume)
	})
	if err != nil {
		return api.SelftestCheck{}, err
	}
	return judgeResume(*v.Replica.Trial), nil
}

func (t *trial) checkCheckpoints(ctx context.Context, pools []string) {
	var measured api.OutputBufferingMeasurement
	if t.check(ctx, "checkpoint pause", func() (_ api.SelftestCheck, err error) {
		measured, err = t.agent.TryHeld(ctx, t.id, api.OutputBufferingMeasureOptions{Seconds: 6}, ignore)
		return judgePause(max(measured.Before.PauseMS, measured.With.PauseMS)), err
	}) {
		t.check(ctx, "ft latency", func() (api.SelftestCheck, error) { return judgeLatency(measured.Latency), nil })
	}
	t.check(ctx, "durable", func() (api.SelftestCheck, error) { return t.makeDurable(ctx) })
	t.check(ctx, "dirty pages", func() (api.SelftestCheck, error) {
		verified, err := t.agent.Verify(ctx, t.id, ignore)
		v, showErr := t.agent.VM(ctx, t.id)
		status, statusErr := t.agent.Status(ctx)
		hasMissed := slices.ContainsFunc(status.Node.Alarms, func(a api.Alarm) bool { return a.Kind == "dirty-tracking-failed" && a.VM == v.Name })
		return judgeTracking(v.Protection, verified, hasMissed, pools), cmp.Or(err, showErr, statusErr)
	})
}

// makeDurable leaves the guest durable, so that its migrations and its failover test that too.
func (t *trial) makeDurable(ctx context.Context) (api.SelftestCheck, error) {
	if _, err := t.agent.Change(ctx, t.id, []byte(`{"protection": {"durable": true}}`)); err != nil {
		return api.SelftestCheck{}, err
	}

	_, err := t.await(ctx, func(v api.VM) bool { return v.Protection.DurableInForce })
	return judgeDurable(network.CheckNICFilterSupport()), err
}

func ignore[T any](T) error { return nil }

func (t *trial) migrateTo(ctx context.Context, node, subject string) (ok bool) {
	return t.check(ctx, subject, func() (api.SelftestCheck, error) {
		migration, err := t.agent.Migrate(ctx, t.id, api.MigrationOptions{To: node, TimeoutSeconds: stepTimeout.Seconds()}, ignore)
		if err == nil {
			err = t.checkContinues(ctx, node)
		}
		if err == nil {
			_, err = t.await(ctx, func(v api.VM) bool { return v.Covered() == specs.ProtectResume })
		}
		return judgeMigration(migration.DowntimeSeconds), err
	})
}

func (t *trial) failOver(ctx context.Context) (api.SelftestCheck, error) {
	switch cluster := t.status.Cluster; ha.TiebreakerMode(cluster.Mode) {
	case ha.ModeWitness:
	case ha.ModeFence, ha.ModePreferredNode:
		return api.SelftestCheck{Grade: api.GradeSkipped, Found: "in the mode " + cluster.Mode + ", only whole hosts fail over"}, nil
	default:
		return api.SelftestCheck{Grade: api.GradeFailed, Found: "without a witness, fencing or bias, no guest fails over", Advice: "See `vmctl witness add --help`."}, nil
	}
	drill, err := t.agent.Drill(ctx, t.id, api.DrillOptions{Abrupt: true})
	if err == nil {
		err = t.checkContinues(ctx, drill.To)
	}
	return judgeFailover(drill.DowntimeSeconds, t.status.Cluster.TakeoverSeconds), err
}
