package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

var showCluster = flag.Bool("cluster", false, "show a cluster of four hosts instead of a pair")

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := run(ctx); err != nil {
		fmt.Fprintf(os.Stderr, "\nthe demo FAILED: %v\n", err)
		os.Exit(1)
	}
}

// startTime is the origin of the timestamps that logStep prints.
var startTime = time.Now()

func logStep(format string, args ...any) {
	fmt.Printf("%6.1f s  %s\n", time.Since(startTime).Seconds(), fmt.Sprintf(format, args...))
}

func run(ctx context.Context) (err error) {
	root, err := os.Getwd()
	if err != nil {
		return err
	}
	logStep("building vmctl and the guest (a Debian kernel, busybox, our workload)")
	binary, files, err := lab.BuildVmctlAndGuest(ctx, root, filepath.Join(root, "dist"))
	if err != nil {
		return err
	}
	nodes, scenario := 2, pairScenario
	if *showCluster {
		nodes, scenario = 4, clusterScenario
	}
	l, err := lab.NewWithNodes(ctx, binary, nodes, logStep)
	if err != nil {
		return err
	}
	defer func() {
		logStep("cleaning up")
		err = errors.Join(err, l.Close())
	}()
	if err := scenario(ctx, l, files); err != nil {
		for _, h := range l.Nodes() {
			fmt.Fprintf(os.Stderr, "--- end of host %s's log\n%s", h.Name, lab.TailFile(h.AgentLogPath(), 15))
		}
		return err
	}
	return nil
}

func pairScenario(ctx context.Context, l *lab.Lab, files lab.GuestBootFiles) error {
	logStep("forming a cluster of nodes a and b and a witness, each in its own network namespace")
	if err := l.FormCluster(ctx); err != nil {
		return err
	}
	logStep("starting the guest on a: vmctl vm create %s --protection resume --durable=false --start ...", lab.GuestName)
	v, err := l.A.CreateBenchGuest(ctx, files, "--protection", "resume")
	if err != nil {
		return err
	}
	recorder, err := l.StartSplitBrainDetector(ctx, v.UUID)
	if err != nil {
		return err
	}
	first, err := l.WaitForGuestResponse(ctx, time.Minute)
	if err != nil {
		return fmt.Errorf("the guest never answered: %w", err)
	}
	logStep("the guest answers over HTTP: token %s, counter %d", first.Token, first.Counter)
	if v, err = l.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now())); err != nil {
		return err
	}
	logStep("b has replicated the guest's memory, devices and disk: checkpoint %d, guest paused for %.1f ms, %d kB",
		v.Checkpoint.Sequence, v.Checkpoint.PauseMS, v.Checkpoint.Bytes/1000)
	for range 3 {
		time.Sleep(time.Second)
		proof, err := l.QueryGuestStatus(ctx)
		if err != nil {
			return err
		}
		logStep("   counter %d", proof.Counter)
	}
	if err := failover(ctx, l, recorder, first); err != nil {
		return err
	}
	if err := rejoin(ctx, l, v.UUID); err != nil {
		return err
	}
	if overlaps := recorder.Stop(); len(overlaps) > 0 {
		return fmt.Errorf("split brain: both hosts ran the guest: %v", overlaps)
	}
	logStep("no split brain: the guest never ran on both hosts (checked by its own records and its vCPU threads)")
	return finish(ctx, l, v)
}

// failover cuts the power of host a and measures the outage that a client of the guest sees.
func failover(ctx context.Context, l *lab.Lab, recorder *lab.SplitBrainDetector, first lab.GuestStatus) error {
	v, err := l.A.GetTestGuest(ctx)
	if err != nil {
		return err
	}
	cut := time.Now()
	if err := l.A.PowerCut(ctx); err != nil {
		return err
	}
	before, _, _ := recorder.LastGuestStatus()
	logStep("POWER CUT on a: every process killed, link down. Last counter seen: %d", before.Counter)
	runPeriod, err := recorder.WaitForGuestRunningOn(ctx, "b", cut, 30*time.Second)
	if err != nil {
		return err
	}
	proof, err := l.WaitForGuestResponse(ctx, 10*time.Second)
	if err != nil {
		return err
	}
	answered := time.Since(cut)
	if proof.Token != first.Token || proof.Broken {
		return fmt.Errorf("the guest on b has rebooted or is corrupted: %+v", proof)
	}
	if minCounter := recorder.WorkloadStepCountAt(v.Checkpoint.Time.Time); runPeriod.FirstStep < minCounter {
		return fmt.Errorf("the guest resumed at counter %d, but checkpoint %d has counter %d", runPeriod.FirstStep, v.Checkpoint.Sequence, minCounter)
	}
	lost := int64(before.Counter) - int64(runPeriod.FirstStep) + 1
	logStep("b RESUMED the guest: first packet %.2f s after the power cut, first HTTP response after %.2f s (goal 3 s)",
		runPeriod.FirstSeen.Sub(cut).Seconds(), answered.Seconds())
	logStep("   same token %s, counter continues at %d, hash chain intact", proof.Token, proof.Counter)
	logStep("   work lost: %d steps, %.2f s (one checkpoint interval is %.1f s)",
		max(lost, 0), float64(max(lost, 0))/lab.BenchmarkWorkloadRate, v.Protection.IntervalSeconds)
	return nil
}

// rejoin powers host a on again and waits until its replica is in sync.
func rejoin(ctx context.Context, l *lab.Lab, uuid string) error {
	report, err := l.A.VerifyStoppedGuestDisks(ctx, uuid)
	if err != nil {
		return err
	}
	logStep("a's disk as the power cut left it: %s", report)
	logStep("power is back on a")
	if err := l.A.PowerOn(ctx); err != nil {
		return err
	}
	guests, err := l.WaitUntilProtected(ctx, 1, time.Minute)
	if err != nil {
		return err
	}
	v := guests[lab.GuestName]
	logStep("a is the standby now: replica synced at checkpoint %d of epoch %d", v.Checkpoint.Sequence, v.Checkpoint.Epoch)
	out, err := l.B.RunVmctl(ctx, "status")
	if err != nil {
		return err
	}
	fmt.Printf("\n$ vmctl status\n%s\n", out)
	return nil
}

// finish stops the guest and verifies its disk.
func finish(ctx context.Context, l *lab.Lab, v api.VM) error {
	if _, err := l.B.RunVmctl(ctx, "vm", "stop", lab.GuestName, "--timeout", "20s"); err != nil {
		return err
	}
	report, err := l.B.VerifyStoppedGuestDisks(ctx, v.UUID)
	if err != nil {
		return err
	}
	logStep("the guest's disk is clean and its records form an intact hash chain: %s", report)
	fmt.Println("\nThe guest survived the power cut and lost only the work since its last checkpoint.")
	return nil
}

// clusterScenario cuts the power of the guest's host twice, without bringing a host back.
func clusterScenario(ctx context.Context, l *lab.Lab, files lab.GuestBootFiles) error {
	logStep("forming a cluster of nodes a, b, c and d, each in its own network namespace")
	if err := l.FormGrownCluster(ctx); err != nil {
		return err
	}
	logStep("shortening the wait for a lost host: vmctl cluster set --reprotect-after 5s")
	if _, err := l.A.RunVmctl(ctx, "cluster", "set", "--reprotect-after", "5s"); err != nil {
		return err
	}
	logStep("starting the guest on a: vmctl vm create %s --protection resume --durable=false --start ...", lab.GuestName)
	v, err := l.A.CreateGuest(ctx, files, "--protection", "resume")
	if err != nil {
		return err
	}
	detector, err := l.StartSplitBrainDetector(ctx, v.UUID)
	if err != nil {
		return err
	}
	first, err := l.WaitForGuestResponse(ctx, time.Minute)
	if err != nil {
		return fmt.Errorf("the guest never answered: %w", err)
	}
	if _, err := l.A.WaitForGuestState(ctx, time.Minute, lab.ReplicaSyncedSince(time.Now())); err != nil {
		return err
	}
	for range 2 {
		if err := loseOwner(ctx, l, detector, first.Token); err != nil {
			return err
		}
	}
	if overlaps := detector.Stop(); len(overlaps) > 0 {
		return fmt.Errorf("split brain: two hosts ran the guest: %v", overlaps)
	}
	fmt.Println("\nThe guest survived the loss of two hosts without a reboot, and never ran twice.")
	return nil
}

// loseOwner waits until the guest is protected, and cuts the power of its host.
func loseOwner(ctx context.Context, l *lab.Lab, detector *lab.SplitBrainDetector, bootID string) error {
	guests, err := l.WaitUntilProtected(ctx, 1, time.Minute)
	if err != nil {
		return err
	}
	v, err := l.Node(guests[lab.GuestName].Owner).WaitForGuestState(ctx, time.Minute, func(v api.VM) error {
		if v.Covered() != v.Protection.Level {
			return fmt.Errorf("the guest has only protection %s", v.Covered())
		}
		return nil
	})
	if err != nil {
		return err
	}
	logStep("the guest is protected: it runs on %s, its replica is on %s, and %s is the witness", v.Owner, v.Replica.Node, v.Replica.ThirdVote)
	out, err := l.Node(v.Owner).RunVmctl(ctx, "status")
	if err != nil {
		return err
	}
	fmt.Printf("\n$ vmctl status\n%s\n", out)
	cut := time.Now()
	if err := l.Node(v.Owner).PowerCut(ctx); err != nil {
		return err
	}
	logStep("POWER CUT on %s", v.Owner)
	period, err := detector.WaitForGuestRunningOn(ctx, v.Replica.Node, cut, 30*time.Second)
	if err != nil {
		return err
	}
	if period.BootID != bootID {
		return fmt.Errorf("the guest has rebooted on %s", period.Node)
	}
	logStep("%s RESUMED the guest: first packet %.2f s after the power cut, counter %d", period.Node, period.FirstSeen.Sub(cut).Seconds(), period.FirstStep)
	return nil
}
