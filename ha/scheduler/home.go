package scheduler

import (
	"fmt"
	"time"

	"vmctl/ha"
)

// planFailback starts the failback of one guest that has been healthy for long enough.
func (p *Planner) homeward() {
	list, _ := p.ranked(func(g *guest) bool { return p.isAway(g) || g.wellSince != 0 || g.noted.Word.ofHome() })
	for _, g := range list {
		if !p.isAway(g) {
			g.wellSince = 0
			if g.noted.Word.ofHome() && g.ID != p.home { // the user changed the policy
				g.noted = Note{}
			}
			continue
		}
		why := p.notFit(g)
		if why != "" {
			g.wellSince = 0
			p.note(g, HomeWaits, g.Name+" does not move home yet: "+why)
			continue
		}
		if g.wellSince == 0 {
			g.wellSince = max(p.now, 1)
		}
		settle := p.settleTime(g)
		switch {
		case g.ID == p.home:
		case p.now-g.wellSince < ha.Time(settle):
			p.note(g, HomeWaits, fmt.Sprintf("%s moves home to %s after %v without a problem", g.Name, g.Home, settle))
		case p.home != "":
			p.note(g, HomeWaits, g.Name+" does not move home yet: another guest is moving home")
		case p.now < p.homeNot:
			p.note(g, HomeWaits, g.Name+" does not move home yet: the last try failed, and the next one comes later")
		default:
			p.home = g.ID
			p.note(g, HomeGoes, fmt.Sprintf("handing %s over to its home node %s", g.Name, g.Home))
			p.do(GoHome{ID: g.ID, To: g.Home})
		}
	}
}

// wantsFailback reports whether the guest runs here and its policy wants it on the peer. That is
// never true on the home node, so a guest cannot bounce between the nodes.
func (p *Planner) isAway(g *guest) bool {
	return g.phase == running && g.Running && g.Policy.Failback == WhenSynced && g.Home != "" && g.Home != p.self && g.Home == p.peer.Name
}

// failbackBlocker returns what prevents a guest's failback, or "" if nothing does.
func (p *Planner) notFit(g *guest) string {
	switch {
	case !p.peer.Up:
		return fmt.Sprintf("its home node %s is not back", g.Home)
	case p.peer.Maintenance:
		return fmt.Sprintf("its home node %s is in maintenance", g.Home)
	case !g.Synced:
		return fmt.Sprintf("its replica on its home node %s is not complete", g.Home)
	case p.peer.Alarm != "":
		return fmt.Sprintf("its home node %s has an alarm: %s", g.Home, p.peer.Alarm)
	case g.Alarm != "":
		return "there is an alarm: " + g.Alarm
	case p.health.Alarm != "":
		return "this node has an alarm: " + p.health.Alarm
	}
	return ""
}

// failbackDelay returns how long the guest must be healthy before it fails back. The delay doubles
// for every failback within the last MaxFailbackDelay, so that a flapping home node gets its guest
// back less and less often.
func (p *Planner) settleTime(g *guest) time.Duration {
	settle := g.Policy.Settle
	for _, at := range g.returns {
		if p.now-at < ha.Time(p.timing.HomeMost) {
			settle = min(max(2*settle, time.Second), max(p.timing.HomeMost, g.Policy.Settle))
		}
	}
	return settle
}

func (p *Planner) wentHome(e WentHome) {
	if p.home != e.ID {
		return
	}
	p.home = ""
	g := p.find(e.ID)
	if g == nil {
		return
	}
	g.wellSince = 0
	if e.Err == "" {
		p.homeBad = 0
		g.returns = append(g.returns, p.now)
		if len(g.returns) > maxReturns {
			g.returns = g.returns[1:]
		}
		p.note(g, HomeDone, fmt.Sprintf("%s is back on its home node %s", g.Name, g.Home))
		return
	}
	wait := p.timing.HomeRetry
	for range p.homeBad {
		wait = min(2*wait, p.timing.HomeMost)
	}
	p.homeBad++
	p.homeNot = p.now + ha.Time(wait)
	p.note(g, HomeFailed, fmt.Sprintf("%s could not be handed over to its home node %s; next try in %v or later: %s", g.Name, g.Home, wait, e.Err))
}

// maxFailbackHistory is how many failbacks are remembered per guest.
const maxReturns = 16
