package dr

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/records"
	"vmctl/vm/localtime"
)

// Alarm kinds.
const (
	alarmLate        = "dr-late"
	alarmUnconfirmed = "dr-unconfirmed"
)

// Status implements api.DisasterRecovery.
func (s *Service) Status(ctx context.Context) (api.DRStatus, error) {
	status := api.DRStatus{Guests: s.Copies(), Sites: []api.DRSite{}, Sources: []api.DRSource{}}
	sites, err := s.sites.All()
	for _, name := range slices.Sorted(maps.Keys(sites)) {
		status.Sites = append(status.Sites, viewSite(name, sites[name]))
	}
	sources, failure := s.sources.All()
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		status.Sources = append(status.Sources, s.viewSource(ctx, name, sources[name]))
	}
	return status, cmp.Or(err, failure)
}

func viewSite(name string, site records.DRSite) api.DRSite {
	view := api.DRSite{Name: name}
	for _, host := range site.Hosts {
		view.URLs = append(view.URLs, host.URL)
		if host.Pin == "" {
			view.SystemCA = true
		} else {
			view.Pins = append(view.Pins, host.Pin)
		}
	}
	return view
}

func (s *Service) viewSource(ctx context.Context, name string, source records.DRSource) api.DRSource {
	view := api.DRSource{
		Name: name, Node: source.Node, Pool: source.Pool, LimitBytes: source.Limit, KeepDays: source.KeepDays, Networks: source.Networks, Pools: source.Pools,
	}
	if used, err := s.inboxes.usedBytes(ctx, name, source); err == nil {
		view.UsedBytes = &used
	}
	return view
}

// Copies describes the guests that this site sends or receives.
func (s *Service) Copies() []api.DRGuest {
	all, _ := s.claims.standings() // Run reports an error
	views := []api.DRGuest{}
	for _, st := range slices.DeleteFunc(all, func(st standing) bool { return !st.isListed() }) {
		views = append(views, s.viewGuest(st))
	}
	slices.SortStableFunc(views, func(a, b api.DRGuest) int { return cmp.Or(cmp.Compare(a.Site, b.Site), cmp.Compare(a.VM, b.VM)) })
	return views
}

// CopyOf describes the copy of one of this site's guests, or returns nil.
func (s *Service) CopyOf(id string) *api.DRGuest {
	if st, err := s.claims.standingOf(id); err == nil && st.isListed() && st.claim.WasHeld {
		return new(s.viewGuest(st))
	}
	return nil
}

func (s *Service) viewGuest(st standing) api.DRGuest {
	view := api.DRGuest{
		VM: st.name(), UUID: st.id, Site: st.claim.Site, Node: s.claims.responsibleNode(st), Here: st.claim.IsOwn, Generation: st.claim.Tenure.Generation,
		RPOSeconds: st.rpo().Seconds(), State: api.DRReplicating,
	}
	if st.enabled != nil {
		if view.Rate, view.IfUnreachable = st.enabled.Rate, api.DRWait; st.enabled.StartsIfUnreachable {
			view.IfUnreachable = api.DRStart
		}
	}
	if p := st.progress; p != nil {
		view.ReadingBytes, view.SendingBytes = p.Activity.ReadBytes, p.Activity.SentBytes
		view.Obstacle = p.Obstacle
		if view.Problem, view.Point, view.SentBytes = p.Problem, p.Point, p.SentBytes; p.Point != "" {
			view.Time, view.AgeSeconds = &api.Time{Time: p.Taken}, new(max(0, time.Since(p.Taken).Seconds()))
		}
	}
	switch {
	case view.Node != s.Node && view.Node != "" && !s.Peers.IsReachable(view.Node):
		view.Problem = "node " + view.Node + " does not answer"
	case st.isRemoved():
		view.Problem = fmt.Sprintf("site %s has removed the guest; if that was meant, run `vmctl dr disable %s` at its home site", view.Site, st.id)
	}
	switch {
	case st.claim.IsOwn && st.claim.Stage < offsite.Held || st.isHandedOver():
		view.State = api.DRTakingOver
	case st.hasLostSource():
		view.State = api.DRLate
		view.Problem = fmt.Sprintf("the site is unknown here; run `vmctl dr accept %s`, or `vmctl dr site rm %[1]s` if it is gone for good", view.Site)
	case st.enabled != nil && st.guest != nil && st.site == nil:
		view.State, view.Problem = api.DRLate, fmt.Sprintf("the site is unknown here; run `vmctl dr site add %s`", view.Site)
	case st.enabled != nil && st.guest != nil && st.isOfFormerID():
		view.State, view.Problem = api.DRLate, fmt.Sprintf("the site was added anew; run `vmctl dr enable %s`", view.VM)
	case st.enabled != nil && st.claim.IsOwn && st.isRemoved():
		view.State, view.Problem = api.DREnded, fmt.Sprintf("the guest was removed; site %s misses it until `vmctl dr disable %s`", view.Site, st.id)
	case !st.isReplicating() || st.rpo() == 0 || st.claim.IsHeld() && st.guest == nil:
		view.State, view.Problem = api.DREnded, ""
	case view.Time == nil && view.Problem == "":
		view.State = api.DRFirstCopy
	case view.Time == nil || time.Since(view.Time.Time).Abs() > st.rpo():
		view.State = api.DRLate
	}
	return view
}

// updateAlarms raises the alarms of the guests for which this node is responsible, and clears all others.
func (s *Service) updateAlarms(responsible []standing) {
	raised := map[[2]string]string{}
	for name, text := range s.doubts.waiting() {
		raised[[2]string{alarmUnconfirmed, name}] = text
	}
	for _, st := range responsible {
		view, subject := s.viewGuest(st), st.name()
		if !st.hasOwnGuest() {
			subject = st.claim.Site + "/" + subject
		}
		reason := ""
		if view.Problem != "" {
			reason = ": " + view.Problem
		}
		switch {
		case view.State == api.DRTakingOver && reason != "" && !view.Here:
			raised[[2]string{alarmLate, subject}] = fmt.Sprintf("%s was handed over to site %s, and may not be running%s", view.VM, view.Site, reason)
		case view.State == api.DRTakingOver && reason != "":
			raised[[2]string{alarmLate, subject}] = fmt.Sprintf("%s cannot be taken over from site %s%s", view.VM, view.Site, reason)
		case view.State == api.DRLate && view.Time == nil:
			raised[[2]string{alarmLate, subject}] = fmt.Sprintf("%s has no copy yet, with site %s%s", view.VM, view.Site, reason)
		case view.State == api.DRLate:
			raised[[2]string{alarmLate, subject}] = fmt.Sprintf("the copy of %s, with site %s, is from %s and older than its RPO of %v%s",
				view.VM, view.Site, localtime.Format(view.Time.Time), st.rpo(), reason)
		}
		exposure := s.workerOf(st.id).state().exposure
		isSending := st.claim.IsHeld() && st.guest != nil && st.isReplicating()
		if exposure != "" && isSending && !st.guest.Spec().Protection.AllowUnencrypted {
			raised[[2]string{alarmUnencrypted, subject}] = fmt.Sprintf("the replication of %s continues, but %s", view.VM, exposure)
		}
		if refusal := s.clearances.of(st.id).refusal; refusal != nil && st.isGated() && st.claim.IsHeld() && st.guest != nil && st.guest.ShouldRun() {
			raised[[2]string{alarmUnconfirmed, subject}] = api.AsError(refusal).Message
		}
	}
	for _, alarm := range s.Alarms.List() {
		isOurs := slices.Contains([]string{alarmLate, alarmUnconfirmed, alarmUnencrypted}, alarm.Kind)
		if isOurs && raised[[2]string{alarm.Kind, alarm.VM}] == "" {
			s.Alarms.RaiseOrClear(alarm.Kind, alarm.VM, false, "")
		}
	}
	for key, text := range raised {
		s.Alarms.RaiseOrClear(key[0], key[1], true, text)
	}
}
