package placement

// Resources is an amount of memory, of space on the tmpfs for guest memory, and of CPUs. In a
// capacity, zero means unknown.
type Resources struct {
	Memory, Tmpfs int64
	CPUs          int
}

func (r Resources) plus(o Resources) Resources {
	return Resources{r.Memory + o.Memory, r.Tmpfs + o.Tmpfs, r.CPUs + o.CPUs}
}

// Guest is a guest that runs or is meant to run.
type Guest struct {
	UUID, Name string
	Owner      string
	Replica    string // the host that the guest fails over to, or "" if it is not protected
	Uses       Resources
	// Resident is set if the replica holds the guest's memory, as with protection resume.
	Resident  bool
	ApartFrom []string // names of guests
}

// Need returns what a host needs for its own guests, the memory of its replicas, and the guests
// that it would take over in the worst failure of one other host.
func Need(guests []Guest, host string) (need Resources) {
	failovers := map[string]Resources{} // by failed host
	for _, g := range guests {
		switch rest := g.Uses; {
		case g.Owner == host:
			need = need.plus(g.Uses)
		case g.Replica == host:
			if g.Resident {
				need = need.plus(Resources{Memory: rest.Tmpfs, Tmpfs: rest.Tmpfs})
				rest.Memory, rest.Tmpfs = rest.Memory-rest.Tmpfs, 0
			}
			failovers[g.Owner] = failovers[g.Owner].plus(rest)
		}
	}
	var worst Resources
	for _, r := range failovers {
		worst = Resources{max(worst.Memory, r.Memory), max(worst.Tmpfs, r.Tmpfs), max(worst.CPUs, r.CPUs)}
	}
	return need.plus(worst)
}
