package api

import (
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"vmctl/node/operation"
)

// DetachHeader, with any value, lets an operation continue when its client disconnects.
const DetachHeader = "Vmctl-Detach"

// Job is an operation in progress.
type Job struct {
	ID        string  `json:"id"`
	Node      string  `json:"node"`
	Operation string  `json:"operation"`
	VM        string  `json:"vm,omitempty"`
	User      string  `json:"user,omitempty"` // empty if the agent started the job
	Started   Time    `json:"started"`
	Phase     string  `json:"phase,omitempty"`
	Progress  float64 `json:"progress"` // of the phase, 0 to 1
}

// JobList tracks the running jobs of one node. It is safe for concurrent use. A nil JobList tracks nothing.
type JobList struct {
	mu       sync.Mutex
	running  []*runningJob
	finished []FinishedJob // oldest first
	stopped  bool
}

type runningJob struct {
	Job
	cancel   context.CancelFunc
	progress atomic.Pointer[any]
	failure  atomic.Pointer[Error]
	summary  atomic.Pointer[string] // replaces Operation; see summarizeJob
	account  atomic.Pointer[string] // see FinishedJob.Account
	role     AccountRole            // that starts such a job

	isCancelledByUser atomic.Bool
}

type jobKey struct{}

// Track lists a job until done is called. Cancelling the job cancels the returned context.
func (l *JobList) Track(ctx context.Context, summary, guestName string) (_ context.Context, done func()) {
	return l.track(ctx, summary, guestName, Operate)
}

func (l *JobList) track(ctx context.Context, summary, guestName string, role AccountRole) (_ context.Context, done func()) {
	caller, _ := ctx.Value(callerKey{}).(Caller)
	job := &runningJob{role: role, Job: Job{
		ID: operation.NewJobID(), Operation: summary, VM: guestName,
		User: cmp.Or(caller.SudoUser, caller.User), Started: Time{Time: time.Now()},
	}}
	ctx = operation.WithJob(ctx, operation.Job{ID: job.ID, User: job.User, OnWait: func(reason string) {
		var update any = map[string]string{"phase": reason}
		job.progress.Store(&update)
	}})
	ctx, job.cancel = context.WithCancel(context.WithValue(ctx, jobKey{}, job))
	l.mu.Lock()
	defer l.mu.Unlock()
	l.running = append(l.running, job)
	if l.stopped {
		job.cancel()
	}
	return ctx, func() {
		wasCancelled := ctx.Err() != nil
		job.cancel()
		l.mu.Lock()
		defer l.mu.Unlock()
		l.running = slices.DeleteFunc(l.running, func(other *runningJob) bool { return other == job })
		l.remember(job, wasCancelled)
	}
}

// ReportJobProgress stores a progress update, such as a BackupProgress, for the job of ctx.
func ReportJobProgress(ctx context.Context, update any) {
	if job, ok := ctx.Value(jobKey{}).(*runningJob); ok {
		job.progress.Store(&update)
	}
}

// summarizeJob says what a call does whose route can do several things. Every role sees the summary.
func summarizeJob(ctx context.Context, summary string) {
	if job, ok := ctx.Value(jobKey{}).(*runningJob); ok {
		job.summary.Store(&summary)
	}
}

// nameAccountOfJob says which user or token a call changes.
func nameAccountOfJob(ctx context.Context, name string) {
	if job, ok := ctx.Value(jobKey{}).(*runningJob); ok {
		job.account.Store(&name)
	}
}

// interruptionError explains the failure of a request whose context has ended. A client that has gone reads no answer.
func interruptionError(ctx context.Context) *Error {
	const hint = "It may have taken effect in part. `vmctl vm ls` shows the guests, and `vmctl events` what has happened."

	job, isJob := ctx.Value(jobKey{}).(*runningJob)
	switch {
	case !isJob:
		return Errorf(Unreachable, "the request was interrupted, because the agent is stopping")
	case job.isCancelledByUser.Load():
		return Errorf(Failed, "job %s was cancelled by a user", job.ID).WithHint(hint).WithCause(CauseCancelled)
	}
	return Errorf(Unreachable, "job %s was interrupted, because the agent is stopping", job.ID).WithHint(hint)
}

// CancelAll cancels the jobs of an agent that stops.
func (l *JobList) CancelAll() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.stopped = true
	for _, job := range l.running {
		job.cancel()
	}
}

func (l *JobList) snapshot() []*runningJob {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.running)
}

func (j *runningJob) view(node string) Job {
	var common struct { // the fields that the progress types share
		VM, Phase, State string
		Progress         float64
		DoneBytes        float64 `json:"done_bytes"`
		TotalBytes       float64 `json:"total_bytes"`
	}
	line, _ := json.Marshal(j.progress.Load())
	if _ = json.Unmarshal(line, &common); common.Progress == 0 && common.TotalBytes > 0 {
		common.Progress = common.DoneBytes / common.TotalBytes
	}
	view := j.Job
	if summary := j.summary.Load(); summary != nil {
		view.Operation = *summary
	}
	view.Node, view.VM, view.Phase, view.Progress = node, cmp.Or(view.VM, common.VM), cmp.Or(common.Phase, common.State), common.Progress
	return view
}

// asJob wraps the handler of a route that changes state.
func (b *Backend) asJob(summary string, role AccountRole, next http.HandlerFunc) http.HandlerFunc {
	summary, _, _ = strings.Cut(summary, ";")
	return func(w http.ResponseWriter, r *http.Request) {
		ctx := r.Context()
		if r.Header.Get(DetachHeader) != "" {
			ctx = context.WithoutCancel(ctx)
		}
		ctx, done := b.Jobs.track(ctx, summary, b.Router.GuestName(r.PathValue("vm")), role)
		defer done()
		b.recoverPanics(next).ServeHTTP(w, r.WithContext(ctx)) // within the job, so that a panic counts as its failure
	}
}

// askPeers calls each other node that is reachable, unless the request came from one of them.
func (b *Backend) askPeers(r request, call func(context.Context, *Client)) {
	if r.fromPeer() {
		return
	}
	ctx, cancel := context.WithTimeout(r.Context(), showTimeout)
	defer cancel()
	for _, name := range b.Router.PeerNames() {
		if transport, err := b.Router.RouteToNode(name); err == nil {
			call(ctx, NewRemoteClient(name, transport))
		}
	}
}

func (b *Backend) listJobs(r request) ([]Job, error) {
	jobs := []Job{}
	for _, job := range b.Jobs.snapshot() {
		jobs = append(jobs, job.view(b.Node))
	}
	b.askPeers(r, func(ctx context.Context, peer *Client) {
		more, _ := peer.Jobs(ctx) // a node that fails to answer is left out
		jobs = append(jobs, more...)
	})
	for _, stored := range b.Status.StoredJobs(!r.fromPeer()) {
		if !slices.ContainsFunc(jobs, func(job Job) bool { return job.ID == stored.ID }) {
			jobs = append(jobs, stored)
		}
	}
	return jobs, nil
}

func (b *Backend) cancelJob(r request) (_ empty, err error) {
	id := r.PathValue("id")
	for _, job := range b.Jobs.snapshot() {
		if job.ID == id {
			job.isCancelledByUser.Store(true)
			job.cancel()
			return empty{}, nil
		}
	}
	found, err := b.Status.AbandonJob(id)
	if found {
		return empty{}, err
	}

	err = Errorf(NotFound, "no job with the ID %q is running", id).WithHint("`vmctl job ls` lists them.")
	b.askPeers(r, func(ctx context.Context, peer *Client) {
		if answer := peer.CancelJob(ctx, id); answer == nil || AsError(answer).Code == Conflict {
			err = answer
		}
	})
	return empty{}, err
}

// Jobs lists the operations in progress on all nodes.
func (c *Client) Jobs(ctx context.Context) (out []Job, err error) {
	return out, c.call(ctx, http.MethodGet, "/v1/jobs", nil, &out)
}

// CancelJob interrupts a job, as Ctrl-C interrupts its command.
func (c *Client) CancelJob(ctx context.Context, id string) error {
	return c.callVM(ctx, http.MethodDelete, "jobs", id, "", nil, nil)
}
