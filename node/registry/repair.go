package registry

import (
	"fmt"
	"strings"
)

// SeemsAvailable reports whether a request to etcd is worth waiting for.
func (r *Registry) SeemsAvailable() bool {
	problem, _ := r.Health()
	return problem == "" && HasQuorumWithout(r.Cluster.Roster(), "", r.Silence)
}

// RebuildCommandLine returns the command that replaces etcd while some hosts are off.
func RebuildCommandLine(off []string) string {
	return strings.Join(append([]string{"vmctl cluster rebuild"}, off...), " --confirm-off ")
}

// RepairAdvice says what to do about an etcd that is unavailable.
func (r *Registry) RepairAdvice() string {
	roster := r.Cluster.Roster()
	if !roster.IsActive() || !roster.Has(r.Node) || !r.Cluster.IsTrusted() {
		return "See `vmctl status`"
	}

	var silent []string
	for _, m := range roster.Members {
		if r.Silence(m.Name) > 0 {
			silent = append(silent, m.Name)
		}
	}
	if len(silent) == 0 {
		return "If that lasts although etcd's ports are open, replace it with `" + RebuildCommandLine(nil) + "`"
	}
	return fmt.Sprintf("Bring %s back. Otherwise make sure that every such host is off, and replace etcd with `%s`",
		strings.Join(silent, " and "), RebuildCommandLine(silent))
}
