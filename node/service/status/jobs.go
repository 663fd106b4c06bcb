package status

import (
	"vmctl/node/api"
	"vmctl/node/operation"
)

// StoredJobs lists the operations that no request on this node stands for. The owner of a guest lists its operations. With
// ofUnreachable, this node does so in place of an owner that does not answer.
func (s *Service) StoredJobs(ofUnreachable bool) (jobs []api.Job) {
	add := func(op operation.Record, node, guestName, phase string) {
		jobs = append(jobs, api.Job{ID: op.ID, Node: node, Operation: op.Noun(), VM: guestName, User: op.User, Started: api.Time{Time: op.Started}, Phase: phase})
	}
	for _, g := range s.Guests.List() {
		for _, holder := range g.Activity().Holders {
			if holder.Kind.IsBackground() && holder.Kind != operation.MoveReplica {
				continue
			}
			add(holder.Record, s.Node, g.Name(), phaseOf(holder))
			if node, seed := g.Primary.SeedProgress(); node != "" && holder.Kind == operation.MoveReplica {
				jobs[len(jobs)-1].Phase, jobs[len(jobs)-1].Progress = "seeding", seed.ResyncProgress()
			}
		}
		if now := g.State(); ofUnreachable && !now.IsOwner() && !s.Peers.IsReachable(string(now.Owner())) {
			for _, op := range now.Record().StoredOperations() {
				add(op, string(now.Owner()), g.Name(), "interrupted; waits for an owner")
			}
		}
	}
	onHost, err := s.Guests.HostOperations()
	if err != nil {
		s.Log.Warn("cannot read the stored operations", "error", err)
	}
	for _, op := range onHost {
		add(op, s.Node, op.Name, "")
	}
	return jobs
}

func phaseOf(holder operation.Holder) string {
	switch {
	case holder.Kind == operation.InstantRestore:
		return "streaming"
	case holder.Kind == operation.Protect:
		return "waiting"
	case holder.IsUnattended:
		return "finishing"
	}
	return ""
}

// AbandonJob drops the stored operations of a job that no request stands for, and reports whether there was one.
func (s *Service) AbandonJob(id string) (found bool, _ error) {
	if onHost, _ := s.Guests.HostOperations(); onHost.Has(operation.Record{ID: id, Kind: operation.Upgrade}.Is) {
		return true, api.Errorf(api.Conflict, "cancel job %s: it is the site's upgrade", id).WithHint("Use `vmctl upgrade pause --drop`.")
	}
	for _, g := range s.Guests.ListInvolved() {
		isHere, err := g.Operations.Abandon(id)
		if found = found || isHere; err != nil {
			return found, err
		}
	}
	return found, nil
}
