package api

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"vmctl/vm/redact"
)

// maxFinishedJobs is the number of finished jobs that a node remembers.
const maxFinishedJobs = 200

// JobOutcome says how a job has ended.
type JobOutcome string

// Values of JobOutcome.
const (
	JobDone      JobOutcome = "done"
	JobFailed    JobOutcome = "failed"
	JobCancelled JobOutcome = "cancelled"
)

// FinishedJob is an operation that has ended.
type FinishedJob struct {
	ID        string     `json:"id"`
	Node      string     `json:"node"`
	Operation string     `json:"operation"`
	VM        string     `json:"vm,omitempty"`
	User      string     `json:"user,omitempty"` // empty if the agent started the job
	Started   Time       `json:"started"`
	Ended     Time       `json:"ended"`
	Outcome   JobOutcome `json:"outcome"`
	// Reason explains a failure. As in the audit log, only callers with the Role that the job needed get it.
	Reason string      `json:"reason,omitempty"`
	Role   AccountRole `json:"role"`
	// Account is the user or token that the job has changed. It is withheld like Reason.
	Account string `json:"account,omitempty"`
}

// ReportJobError records why the job of ctx fails. It does nothing if err is nil.
func ReportJobError(ctx context.Context, err error) {
	job, ok := ctx.Value(jobKey{}).(*runningJob)
	if ok && err != nil {
		job.failure.Store(AsError(err))
	}
}

// ReportJobResult fails the job of ctx if it has run to its end, but has found a fault or left work undone.
func ReportJobResult(ctx context.Context, result any) {
	if fault := faultIn(result); fault != "" {
		ReportJobError(ctx, Errorf(Failed, "%s", fault))
	}
}

// remember adds a job to the history. The caller holds l.mu.
func (l *JobList) remember(job *runningJob, wasCancelled bool) {
	failure := job.failure.Load()
	if failure != nil && failure.Code == Usage {
		return // nothing was begun, and the reason may quote a secret of the request
	}

	view := job.view("")
	finished := FinishedJob{
		ID: job.ID, Operation: view.Operation, VM: fmt.Sprintf("%.64s", view.VM), User: job.User, Role: job.role,
		Started: job.Started, Ended: Time{Time: time.Now()}, Outcome: JobDone,
	}
	if account := job.account.Load(); account != nil {
		finished.Account = fmt.Sprintf("%.64s", *account)
	}
	if failure != nil && wasCancelled {
		finished.Outcome = JobCancelled
	} else if failure != nil {
		finished.Outcome = JobFailed
		finished.Reason = fmt.Sprintf("%.1000s", redact.Text(failure.Message))
	}

	// The agent's retries would otherwise push all other jobs out.
	if finished.isAgentsFailure() {
		l.finished = slices.DeleteFunc(l.finished, func(earlier FinishedJob) bool {
			return earlier.isAgentsFailure() && earlier.Operation == finished.Operation && earlier.VM == finished.VM
		})
	}

	l.finished = append(l.finished, finished)
	l.finished = l.finished[max(0, len(l.finished)-maxFinishedJobs):]
}

func (j FinishedJob) isAgentsFailure() bool { return j.User == "" && j.Outcome == JobFailed }

// NewJobList returns a JobList whose history begins with the jobs of an earlier agent.
func NewJobList(finished []FinishedJob) *JobList {
	return &JobList{finished: slices.Clone(finished)}
}

// Finished returns the history, oldest first.
func (l *JobList) Finished() []FinishedJob {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.finished)
}

func (b *Backend) listFinishedJobs(r request) ([]FinishedJob, error) {
	jobs := []FinishedJob{}
	for _, job := range slices.Backward(b.Jobs.Finished()) {
		job.Node = b.Node
		jobs = append(jobs, job)
	}
	b.askPeers(r, func(ctx context.Context, peer *Client) {
		more, _ := peer.FinishedJobs(ctx) // a node that fails to answer is left out
		jobs = append(jobs, more...)
	})

	role := cmp.Or(ClaimedCaller(r.Header).Role, Administer)
	for i, job := range jobs {
		if !role.May(job.Role) {
			jobs[i].Reason = ""
			jobs[i].Account = ""
		}
	}

	slices.SortStableFunc(jobs, func(x, y FinishedJob) int { return y.Ended.Compare(x.Ended.Time) })
	return jobs, nil
}

// FinishedJobs lists the latest operations that have ended on the reachable nodes, newest first.
func (c *Client) FinishedJobs(ctx context.Context) (out []FinishedJob, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/jobs/finished", nil, &out)
}
