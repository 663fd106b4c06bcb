package api

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"slices"
	"time"
)

const (
	exportPattern  = "POST /v1/vms/{vm}/export"
	migratePattern = "POST /v1/vms/{vm}/migrate"
)

// takeoverPatterns are the routes that are worth a change of owner. The others only read, or need a running guest or a partner.
var takeoverPatterns = []string{
	"POST /v1/vms/{vm}/start", "POST /v1/vms/{vm}/clone", "POST /v1/vms/{vm}/rename", "PATCH /v1/vms/{vm}", "DELETE /v1/vms/{vm}",
	"POST /v1/vms/{vm}/disks", "DELETE /v1/vms/{vm}/disks/{disk}", "POST /v1/vms/{vm}/disks/{disk}/resize",
	"POST /v1/vms/{vm}/nics", "DELETE /v1/vms/{vm}/nics/{nic}",
	"POST /v1/vms/{vm}/snapshots", "POST /v1/vms/{vm}/snapshots/{snapshot}/restore", "POST /v1/vms/{vm}/snapshots/{snapshot}/clone",
	"POST /v1/vms/{vm}/backup", "POST /v1/vms/{vm}/restore-backup", exportPattern, migratePattern,
}

// takeOverFirst returns a handler that gives a stopped guest whose owner is lost a new owner, and then calls next. A node
// without the replica forwards the request to the node that has it.
func (b *Backend) takeOverFirst(pattern string, next http.HandlerFunc) http.HandlerFunc {
	if !slices.Contains(takeoverPatterns, pattern) {
		return next
	}
	return func(w http.ResponseWriter, r *http.Request) {
		name, began := r.PathValue("vm"), time.Now()
		owner, node := b.Router.FindTakeover(r.Context(), name)
		isWholeMigration := false // the takeover is all that the request asks for
		if pattern == migratePattern && node != "" {
			options, err := peekMigrationOptions(r)
			isWholeMigration = options.To == "" || options.To == node
			if err != nil || options.DryRun || !isWholeMigration && !b.isReachable(options.To) {
				next(w, r)
				return
			}
		}
		if node != "" && node != b.Node {
			if pattern == exportPattern || r.Header.Get(forwardedHeader) != "" { // an export names a file of this node
				b.writeError(w, r, Errorf(Conflict, "%s belongs to node %s, which does not answer, and its replica is on node %s", name, owner, node).
					WithHint("Run the command on %s, or with --node %[1]s.", node))
				return
			}
			route := func() (http.RoundTripper, error) { return b.Router.RouteToNode(node) }
			if peer, err := route(); err == nil {
				b.forward(w, r, b.proxy(peer), "node "+node, route)
				return
			}
		}
		if node == b.Node {
			if err := b.checkGuest(r.Context(), r); err != nil {
				b.writeError(w, r, err)
				return
			}
		}
		switch isOwner, err := b.Router.TakeOverForCommand(r.Context(), name); {
		case err != nil:
			b.writeError(w, r, err)
		case isWholeMigration && isOwner:
			phases := []MigrationPhase{{Phase: "takeover", Seconds: time.Since(began).Seconds()}}
			streamProgress(b, w, r, func(func(Migration)) (Migration, error) {
				return Migration{VM: name, From: owner, To: b.Node, Phase: MigrationDone, Phases: phases, Stopped: true}, nil
			})
		default:
			next(w, r)
		}
	}
}

func (b *Backend) isReachable(node string) bool {
	if node == b.Node {
		return true
	}
	_, err := b.Router.RouteToNode(node)
	return err == nil
}

// peekMigrationOptions reads and checks the body of a request, and leaves it for the route's handler.
func peekMigrationOptions(r *http.Request) (options MigrationOptions, _ error) {
	body, err := readBody(r)
	if r.Body = io.NopCloser(bytes.NewReader(body)); err == nil && len(body) > 0 {
		err = json.Unmarshal(body, &options)
	}
	if err == nil {
		err = options.Check()
	}
	return options, err
}
