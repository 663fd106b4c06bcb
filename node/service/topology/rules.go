package topology

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"vmctl/ha/placement"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/guest"
	"vmctl/node/service"
	"vmctl/node/task"
	"vmctl/vm/specs"
)

// A guest has two kinds of placement rule. Host labels are required: a command refuses a host that lacks one. Anti-affinity
// is preferred: a command warns if it does not hold. Neither keeps a guest from failing over to its replica.

// rules checks the placement rules, alike in a pair and in a grown cluster.
type rules struct{ *service.Base }

func (s *Service) rules() rules { return rules{&s.Base} }

func firstMissingLabel(spec specs.Spec, labels map[string]string) string {
	for _, label := range spec.Recovery.HostLabels {
		key, value, _ := strings.Cut(label, "=")
		if has, ok := labels[key]; !ok || has != value {
			return label
		}
	}
	return ""
}

// missingLabel returns a host label of a guest that a node is known to lack, or "".
func (r rules) missingLabel(spec specs.Spec, node string) string {
	if len(spec.Recovery.HostLabels) == 0 {
		return ""
	}
	info, received := r.Peers.InfoOf(node)
	if !received {
		return ""
	}
	return firstMissingLabel(spec, info.Labels)
}

// availablePeers returns the other nodes that answer and accept guests.
func (r rules) availablePeers() []string {
	return slices.DeleteFunc(r.Peers.Reachable(), func(node string) bool { return r.Peers.CheckAcceptsGuests(node) != nil })
}

// peersWithLabels returns the available peers that have all host labels of a guest.
func (r rules) peersWithLabels(spec specs.Spec) []string {
	return slices.DeleteFunc(r.availablePeers(), func(node string) bool { return firstMissingLabel(spec, r.Peers.Info(node).Labels) != "" })
}

// apartFrom returns a guest's anti-affinity. That of a template is meant for its clones.
func apartFrom(spec specs.Spec) []string {
	if spec.Template {
		return nil
	}
	return spec.Recovery.ApartFrom
}

func (r rules) position(g *guest.Guest) placement.Guest {
	now := g.State()
	record := now.Record()
	at := placement.Guest{UUID: g.ID, Name: record.Spec.Name, Owner: string(now.Owner()), ApartFrom: apartFrom(record.Spec)}
	switch {
	case record.OwnProtection().Level == specs.ProtectNone:
	case now.IsOwner():
		at.Replica = r.Peers.PartnerOf(g.ID)
	default:
		at.Replica = r.StandbyOf(now)
	}
	return at
}

func (r rules) positions() (all []placement.Guest) {
	for _, g := range r.Guests.List() {
		all = append(all, r.position(g))
	}
	return all
}

// broken describes the rules that a guest breaks at a position, and those that one failure would break.
func (r rules) broken(spec specs.Spec, at placement.Guest, all []placement.Guest) (now, afterFailure []string) {
	if label := r.missingLabel(spec, at.Owner); label != "" {
		now = append(now, fmt.Sprintf("%s is on node %s, which lacks its host label %s", spec.Name, at.Owner, label))
	}
	if label := r.missingLabel(spec, at.Replica); label != "" {
		afterFailure = append(afterFailure,
			fmt.Sprintf("if node %s fails, %s moves to node %s, which lacks its host label %s", at.Owner, spec.Name, at.Replica, label))
	}
	for _, breach := range placement.Breaches(all, at) {
		if breach.Failed == "" {
			now = append(now, breach.String())
		} else {
			afterFailure = append(afterFailure, breach.String())
		}
	}
	return now, afterFailure
}

func (r rules) warnings(guests ...*guest.Guest) (warnings []string) {
	all := r.positions()
	for _, g := range guests {
		now, afterFailure := r.broken(g.Spec(), r.position(g), all)
		for _, text := range append(now, afterFailure...) {
			if !slices.Contains(warnings, text) {
				warnings = append(warnings, text)
			}
		}
	}
	return warnings
}

// explain adds the rules that a guest breaks to the output of `ha why`.
func (r rules) explain(g *guest.Guest, why *api.FailoverExplanation) {
	if warnings := r.warnings(g); len(warnings) > 0 {
		why.Placement = strings.TrimPrefix(why.Placement+". Broken rules: "+strings.Join(warnings, "; "), ". ")
	}
}

// placeInPair returns the peer if a new guest's rules hold better there, and otherwise this node.
func (r rules) placeInPair(spec specs.Spec) api.GuestPlacement {
	here, peers := api.GuestPlacement{Node: r.Node}, r.peersWithLabels(spec)
	if len(peers) == 0 || hostBoundResource(spec) != "" || spec.Recovery.Home != "" || spec.Protection.ReplicaOn == peers[0] {
		return here
	}
	if label := r.missingLabel(spec, r.Node); label != "" {
		return api.GuestPlacement{Node: peers[0], Reason: "node " + r.Node + " lacks the label " + label}
	}
	all := r.positions()
	brokenOn := func(node string) int {
		now, _ := r.broken(spec, placement.Guest{Name: spec.Name, Owner: node, ApartFrom: apartFrom(spec)}, all)
		return len(now)
	}
	if brokenOn(peers[0]) < brokenOn(r.Node) {
		return api.GuestPlacement{Node: peers[0], Reason: "the guest's anti-affinity holds better there"}
	}
	return here
}

// PlacementWarnings describes the placement rules that the guests break, now or after one failure.
func (s *Service) PlacementWarnings(guests ...*guest.Guest) []string {
	return s.rules().warnings(guests...)
}

// WarningsAfterChange is like PlacementWarnings, if a change of the guest's spec has a bearing on its placement.
func (s *Service) WarningsAfterChange(g *guest.Guest, old specs.Spec) []string {
	spec, r := g.Spec(), s.rules()
	was, is := old.Recovery, spec.Recovery
	if slices.Equal(was.HostLabels, is.HostLabels) && slices.Equal(apartFrom(old), apartFrom(spec)) && was.Home == is.Home && was.Failback == is.Failback &&
		old.Protection.Level == spec.Protection.Level && old.Protection.ReplicaOn == spec.Protection.ReplicaOn {
		return nil
	}
	at := r.position(g)
	if wanted := spec.Protection.ReplicaOn; at.Replica != "" && wanted != "" && wanted != s.Node {
		at.Replica = wanted
	}
	now, afterFailure := r.broken(spec, at, r.positions())
	if len(now) > 0 && len(r.peersWithLabels(spec)) > 0 {
		now[len(now)-1] += "; `vmctl migrate " + spec.Name + "` moves it"
	}
	if label := r.missingLabel(spec, is.Home); label != "" && is.Failback == specs.FailbackWhenSynced {
		afterFailure = append(afterFailure, fmt.Sprintf("the home node %s of %s lacks its host label %s; change --home", is.Home, spec.Name, label))
	}
	return append(now, afterFailure...)
}

// CheckHostLabels fails if a node lacks a host label of a guest.
func (s *Service) CheckHostLabels(spec specs.Spec, node string) error {
	if label := s.rules().missingLabel(spec, node); label != "" {
		return fmt.Errorf("node %s lacks the host label %s", node, label)
	}
	return nil
}

// CheckNewOwner fails if this node lacks a host label of a new guest. A copy is accepted if no available node has its
// labels, because a backup must be restorable at any site.
func (s *Service) CheckNewOwner(n NewGuest) error { return s.rules().checkNewOwner(n) }

func (r rules) checkNewOwner(n NewGuest) error {
	label := r.missingLabel(n.Spec, r.Node)
	if label == "" || n.Force {
		return nil
	}
	refusal := fmt.Sprintf("create %s: node %s lacks the host label %s", n.Spec.Name, r.Node, label)
	switch others := r.peersWithLabels(n.Spec); {
	case len(others) > 0:
		return api.Errorf(api.Conflict, "%s", refusal).
			WithHint("Use `--node %s`; a file to import, or the original of a clone, must be there. --force ignores the label.", others[0])
	case n.IsCopy:
		return nil
	}
	return api.Errorf(api.Conflict, "%s, and no other available node has the guest's labels", refusal).
		WithHint("Correct the label, or add it to `labels` in a host's configuration. --force ignores the label.")
}

// withoutUnmetLabels drops the host labels from the spec of a copy if no available peer has them. Its replica can then be anywhere.
func (r rules) withoutUnmetLabels(spec specs.Spec) specs.Spec {
	if len(r.peersWithLabels(spec)) == 0 {
		spec.Recovery.HostLabels = nil
	}
	return spec
}

// CheckDestination fails if a guest's host labels rule out its migration to a node, unless mayBreak is set. It describes
// the rules that the guest breaks there.
func (s *Service) CheckDestination(g *guest.Guest, node string, mayBreak bool) (warnings []string, _ error) {
	spec, r := g.Spec(), s.rules()
	if err := s.CheckHostLabels(spec, node); err != nil && !mayBreak {
		return nil, api.Errorf(api.Conflict, "migrate %s: %v", spec.Name, err).WithHint("--force ignores the label.")
	}
	at := r.position(g)
	if at.Owner = node; at.Replica != "" {
		at.Replica = s.Node
	}
	now, afterFailure := r.broken(spec, at, r.positions())
	return append(now, afterFailure...), nil
}

// ruleCheckInterval is the time between two rounds of watchRules.
const ruleCheckInterval = 2 * time.Second

// watchRules finds what no command can report, such as the effect of a failover or of a host's changed labels, until ctx
// is done. It logs the guests of this node that begin to break a rule, and has the placer move the replicas that do.
func (s *Service) watchRules(ctx context.Context) {
	r, reported := s.rules(), map[string]bool{}
	task.Every(ctx, ruleCheckInterval, func() {
		all, broken, misplaced := r.positions(), map[string]bool{}, map[string]misplacedReplica{}
		for _, at := range all {
			g := s.Guests.Get(at.UUID)
			if at.Owner != s.Node || g == nil || g.State().Record().Migration != nil {
				continue
			}
			now, afterFailure := r.broken(g.Spec(), at, all)
			for _, text := range now {
				if g.IsRunning() && !broken[text] {
					if broken[text] = true; !reported[text] {
						s.Journal.Record(events.Warning, "placement-broken", at.Name, text)
					}
				}
			}
			if len(afterFailure) > 0 && s.Peers.Members.IsGrown() {
				misplaced[g.ID] = misplacedReplica{at.Replica, s.grown.whyMisplaced(ctx, g, at, all)}
			}
		}
		reported = broken
		s.grown.misplaced.Store(&misplaced)
	})
}
