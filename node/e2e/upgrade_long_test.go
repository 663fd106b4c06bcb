//go:build long

package e2e

import (
	"errors"
	"reflect"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

func TestUpgradeFromTheFirstRelease(t *testing.T) {
	upgradeHostByHost(releasedTestbed(t, lab.FirstRelease))
}

func TestUpgradeFromTheSecondRelease(t *testing.T) {
	upgradeHostByHost(releasedTestbed(t, lab.SecondRelease))
}

func TestRepositoriesOfTheSecondRelease(t *testing.T) { restoreFromRelease(t, lab.SecondRelease) }

// TestLoadHistoryOfTheRelease waits for the release's first load sample, which takes up to two
// minutes, and checks that the sample is unchanged after the upgrade.
func TestLoadHistoryOfTheRelease(t *testing.T) {
	b := releasedTestbed(t, lab.SecondRelease)
	history := func() ([]api.LoadPoint, error) {
		all, err := api.LoadClient{Client: b.A.API()}.History(t.Context(), b.began.Add(-time.Minute), api.MostLoadPoints)
		if err == nil && len(all.Points) == 0 {
			err = errors.New("the history of load is empty")
		}
		return all.Points, err
	}
	var before []api.LoadPoint
	b.must(lab.Eventually(t.Context(), 3*time.Minute, func() (err error) { before, err = history(); return err }))
	b.upgrade(b.A)
	after, err := history()
	b.must(err)
	if !reflect.DeepEqual(after[0], before[0]) {
		t.Errorf("the release stored %+v, the current version reads %+v", before[0], after[0])
	}
}
