package api

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
)

// runAsJob serves one call of a route for operators, which reports progress and then returns the result of work.
func runAsJob(ctx context.Context, b *Backend, work func() (DRProgress, error)) {
	handle := func(_ *Backend, _ request, _ empty, onProgress func(DRProgress)) (DRProgress, error) {
		onProgress(DRProgress{VM: "till"})
		return work()
	}
	route := Route{"POST /", Operate, "rehearse", "", reportsProgress(handle)}
	route.handler(b)(httptest.NewRecorder(), httptest.NewRequestWithContext(ctx, http.MethodPost, "/", nil))
}

func finishedJobsFor(t *testing.T, b *Backend, role AccountRole) []FinishedJob {
	t.Helper()
	r := httptest.NewRequest(http.MethodGet, "/v1/jobs/finished", nil)
	Caller{User: "anna", Role: role}.set(r.Header)
	response := httptest.NewRecorder()
	b.Handler().ServeHTTP(response, r)

	var jobs []FinishedJob
	if err := json.Unmarshal(response.Body.Bytes(), &jobs); err != nil {
		t.Fatalf("%v: %s", err, response.Body)
	}
	return jobs
}

func TestOutcomesOfJobs(t *testing.T) {
	for name, test := range map[string]struct {
		result  DRProgress
		err     error
		outcome JobOutcome
		reason  string
	}{
		"success":      {outcome: JobDone},
		"error":        {err: errors.New("no room"), outcome: JobFailed, reason: "no room"},
		"failed check": {result: DRProgress{Started: []DRStarted{{VM: "db", Failed: "no prompt"}}}, outcome: JobFailed, reason: "db: no prompt"},
		"cancellation": {err: context.Canceled, outcome: JobCancelled},
	} {
		t.Run(name, func(t *testing.T) {
			b := panickingBackend()
			runAsJob(t.Context(), b, func() (DRProgress, error) {
				if test.outcome == JobCancelled {
					b.Jobs.CancelAll()
				}
				return test.result, test.err
			})

			for role, reason := range map[AccountRole]string{"": test.reason, Administer: test.reason, Operate: test.reason, Look: ""} {
				jobs := finishedJobsFor(t, b, role)
				if len(jobs) != 1 || jobs[0].Outcome != test.outcome || jobs[0].Reason != reason {
					t.Errorf("role %q gets %+v", role, jobs)
				}
			}
		})
	}
}

func TestHistoryOfJobsIsBounded(t *testing.T) {
	for name, test := range map[string]struct {
		user string
		err  error
		want int
	}{
		"a user's failures":   {"anna", errors.New("no room"), maxFinishedJobs},
		"the agent's retries": {"", errors.New("no room"), 1},
		"invalid requests":    {"anna", Errorf(Usage, "a secret is malformed"), 0},
	} {
		b := panickingBackend()
		for range maxFinishedJobs + 5 {
			runAsJob(WithCaller(t.Context(), Caller{User: test.user}), b, func() (DRProgress, error) { return DRProgress{}, test.err })
		}
		if got := len(b.Jobs.Finished()); got != test.want {
			t.Errorf("%s leave %d jobs, and not %d", name, got, test.want)
		}
	}
}

func TestJobThatLeavesWorkUndoneHasFailed(t *testing.T) {
	left := []UnmigratedGuest{{VM: "db", Reason: "no room"}}
	for _, test := range []struct {
		result any
		want   JobOutcome
	}{
		{MaintenanceResult{Moved: []string{"web"}, Stopped: left, Replicas: &DrainedReplicas{}}, JobDone},
		{MaintenanceResult{Stay: left}, JobFailed},
		{MaintenanceResult{Replicas: &DrainedReplicas{Stay: left}}, JobFailed},
		{NodeShutdownResult{Stay: left}, JobFailed},
		{ClusterShutdownResult{Nodes: []ShutDownNode{{Guests: []ShutDownGuest{{VM: "db"}}}}}, JobDone},
		{ClusterShutdownResult{Nodes: []ShutDownNode{{Problem: "it does not answer"}}}, JobFailed},
		{SnapshotProgress{Damaged: map[string]string{"monday": "a chunk is missing"}}, JobFailed},
		{ReplicaVerification{State: VerifyRepaired}, JobFailed},
		{[]NotifyTest{{OK: true}, {Error: "refused"}}, JobFailed},
	} {
		b := panickingBackend()
		route := Route{"POST /", Operate, "work", "", returnsJSON(func(*Backend, request) (any, error) { return test.result, nil })}
		response := httptest.NewRecorder()
		route.handler(b)(response, httptest.NewRequest(http.MethodPost, "/", nil))

		job := b.Jobs.Finished()[0]
		if job.Outcome != test.want || response.Code != http.StatusOK {
			t.Errorf("%+v: status %d, job %+v", test.result, response.Code, job)
		}
	}
}
