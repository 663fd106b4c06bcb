package node

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
	"vmctl/store/releasetest"
)

func TestStoredJobsOfTheRelease(t *testing.T) {
	db := releasetest.V050.Open(t, "a/vmctl.db", store.Options{Schema: records.Schema, Features: records.Features})
	history := loadJobHistory(db, slog.New(slog.DiscardHandler))
	releasetest.WholeSettings(t, db, "jobs", history.stored.All)

	finished := history.jobs.Finished()
	isRefusedRemoval := func(job api.FinishedJob) bool {
		return job.VM == "bank" && job.Outcome == api.JobFailed && strings.Contains(job.Reason, "locked")
	}
	isBackup := func(job api.FinishedJob) bool {
		return job.VM == "till" && job.Outcome == api.JobDone && job.User == "root" && !job.Ended.IsZero()
	}
	if !slices.ContainsFunc(finished, isRefusedRemoval) || !slices.ContainsFunc(finished, isBackup) {
		t.Errorf("the finished jobs are %+v", finished)
	}
}
