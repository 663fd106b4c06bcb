package main

import (
	"context"
	"fmt"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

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
	logStep("starting the guest on a: vmctl vm create %s --protection resume --start ...", lab.GuestName)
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
	logStep("the guest is protected: it runs on %s, its replica is on %s, and %s has the third vote", v.Owner, v.Replica.Node, v.Replica.ThirdVote)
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
