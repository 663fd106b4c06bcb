package openapi

import (
	"vmctl/node/api"
	"vmctl/vm"
)

// Call describes one API route and the role that it requires.
type Call struct {
	Pattern string
	Role    api.Role
	summary string
	in, out any    // values of the request and response body types
	query   string // space-separated parameter names; a trailing "?" marks a boolean
}

// Markers for responses that are not a single JSON value, and request bodies that have no named
// type in package api. The names of the request types appear as schema names in the OpenAPI
// document.
type (
	ndjson          struct{ item any }
	octetStream     struct{}
	protocolUpgrade struct{}

	promoting struct {
		ConfirmPeerOff bool `json:"confirm_peer_off"`
	}
	founding struct {
		Name string `json:"name"`
	}
	resizing struct {
		Size string `json:"size"`
	}
	joining struct {
		Addr  string `json:"addr"`
		Token string `json:"token"`
	}
)

// Calls returns the route table of the API.
func Calls() []Call {
	return []Call{
		{"GET /v1/status", api.Look, "am I protected?", nil, api.Status{}, ""},
		{"GET /v1/alarms", api.Look, "the alarms of both nodes", nil, []api.NodeAlarms{}, ""},
		{"GET /v1/ha", api.Look, "the guests as the lease core sees them", nil, api.HAStatus{}, ""},
		{"GET /v1/ha/{vm}", api.Look, "why a guest is where it is", nil, api.Why{}, ""},
		{"POST /v1/ha/{vm}/promote", api.Administer, "take a guest over by hand", promoting{}, api.VM{}, ""},
		{"GET /v1/what-if", api.Look, "what becomes of the guests if a node or the witness is lost", nil, []api.Outlook{}, "lost"},
		{"GET /v1/events", api.Look, "events, with follow as they happen", nil, ndjson{api.Event{}}, "vm since after limit follow? peer?"},
		{"GET /v1/usage", api.Look, "counters of a node and its guests", nil, api.NodeUsage{}, "peer?"},
		{"GET /v1/usage/history", api.Look, "the load of the past", nil, api.LoadHistory{}, "since points"},
		{"GET /v1/balance", api.Look, "which guest should move", nil, api.Balance{}, ""},
		{"PUT /v1/balance/auto", api.Administer, "have guests moved by their load", api.Switch{}, api.Balance{}, ""},
		{"GET /v1/services", api.Look, "list services", nil, []api.Service{}, ""},
		{"POST /v1/services", api.Administer, "add or replace a service", api.Service{}, api.Service{}, ""},
		{"DELETE /v1/services/{name}", api.Administer, "remove a service", nil, nil, ""},
		{"POST /v1/node/maintenance", api.Operate, "empty this node, or put it back in service", api.Switch{}, api.Maintenance{}, ""},
		{"GET /v1/node/emptying", api.Look, "how far that is", nil, api.Emptying{}, ""},
		{"POST /v1/node/shutdown", api.Administer, "empty this node and end its agent", nil, api.Shutdown{}, ""},
		{"POST /v1/node/notify-test", api.Operate, "send a test to every target", nil, []api.NotifyTest{}, ""},
		{"GET /v1/node/unregistered", api.Administer, "files of guests that this node does not know", nil, []api.Unregistered{}, ""},
		{"POST /v1/node/unregistered/{vm}", api.Administer, "make a guest of them", api.Registration{}, api.VM{}, ""},
		{"GET /v1/cluster", api.Look, "the cluster", nil, api.Cluster{}, ""},
		{"DELETE /v1/cluster", api.Administer, "leave it", nil, nil, ""},
		{"POST /v1/cluster/init", api.Administer, "found one", founding{}, api.Cluster{}, ""},
		{"POST /v1/cluster/token", api.Administer, "a token by which the other node joins", nil, api.Token{}, ""},
		{"POST /v1/cluster/join", api.Administer, "join one", joining{}, api.Cluster{}, ""},
		{"PUT /v1/cluster/mode", api.Administer, "choose the third vote", api.ModeChange{}, api.Cluster{}, ""},
		{"PUT /v1/cluster/lease", api.Administer, "set the length of a lease", api.LeaseChange{}, api.Cluster{}, ""},
		{"POST /v1/cluster/fence/check", api.Operate, "ask the fencing device", nil, api.FenceCheck{}, ""},
		{"POST /v1/witness", api.Administer, "add a witness", joining{}, api.Witness{}, ""},
		{"DELETE /v1/witness", api.Administer, "remove it", nil, nil, ""},
		{"PUT /v1/console", api.Administer, "serve the console, and give a link", api.ConsoleOptions{}, api.ConsoleLink{}, ""},
		{"DELETE /v1/console", api.Administer, "stop serving it", nil, nil, ""},
		{"GET /v1/accounts", api.Administer, "list users and tokens", nil, []api.Account{}, ""},
		{"POST /v1/accounts", api.Administer, "make or replace one", api.Account{}, api.Account{}, ""},
		{"DELETE /v1/accounts/{name}", api.Administer, "remove one", nil, nil, ""},
		{"GET /v1/vms", api.Look, "list guests", nil, []api.VM{}, "offset limit"},
		{"POST /v1/vms", api.Administer, "create a guest", vm.Spec{}, api.VM{}, "force?"},
		{"GET /v1/vms/{vm}", api.Look, "show a guest", nil, api.VM{}, ""},
		{"PATCH /v1/vms/{vm}", api.Administer, "change the words that are given; lists are replaced whole", vm.Spec{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}", api.Administer, "remove a guest with its disks", nil, api.Removal{}, "force?"},
		{"POST /v1/vms/{vm}/start", api.Operate, "start it", nil, api.VM{}, "force?"},
		{"POST /v1/vms/{vm}/stop", api.Operate, "shut it down", nil, api.VM{}, "timeout"},
		{"POST /v1/vms/{vm}/kill", api.Operate, "switch it off", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/reset", api.Operate, "reset it", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/pause", api.Operate, "pause it", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/unpause", api.Operate, "continue it", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/migrate", api.Operate, "move it to the other node", api.MigrationOptions{}, ndjson{api.Migration{}}, ""},
		{"POST /v1/vms/{vm}/verify", api.Operate, "compare it with its replica", nil, ndjson{api.Verification{}}, ""},
		{"POST /v1/vms/{vm}/try-ft", api.Operate, "measure what ft would cost", api.HeldOptions{}, ndjson{api.HeldTrial{}}, ""},
		{"POST /v1/vms/{vm}/tune", api.Administer, "tune it through its agent", nil, api.Tuned{}, "dry_run?"},
		{"POST /v1/vms/{vm}/console", api.Operate, "its serial line, after Upgrade: vmctl-console", nil, protocolUpgrade{}, ""},
		{"POST /v1/vms/{vm}/screen", api.Operate, "its screen by VNC, after Upgrade: vmctl-console", nil, protocolUpgrade{}, ""},
		{"GET /v1/vms/{vm}/logs", api.Operate, "its serial log", nil, octetStream{}, "follow?"},
		{"POST /v1/vms/{vm}/export-kept", api.Administer, "write images of kept disks on this node", api.KeptExportOptions{}, ndjson{api.KeptExport{}}, ""},
		{"DELETE /v1/vms/{vm}/kept/{epoch}", api.Administer, "remove kept disks", nil, nil, "here?"},
		{"POST /v1/vms/{vm}/disks", api.Administer, "add a disk", vm.Disk{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}/disks/{disk}", api.Administer, "remove a disk", nil, api.VM{}, "delete?"},
		{"POST /v1/vms/{vm}/disks/{disk}/resize", api.Administer, "make a disk larger", resizing{}, api.VM{}, "force?"},
		{"POST /v1/vms/{vm}/disks/{disk}/move", api.Administer, "move a disk", api.DiskMoveOptions{}, ndjson{api.DiskMove{}}, ""},
		{"POST /v1/vms/{vm}/nics", api.Administer, "add a card", vm.NIC{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}/nics/{nic}", api.Administer, "remove a card", nil, api.VM{}, ""},
		{"GET /v1/snapshots", api.Look, "list all snapshots", nil, []api.Snapshot{}, "offset limit"},
		{"GET /v1/vms/{vm}/snapshots", api.Look, "list a guest's snapshots", nil, []api.Snapshot{}, "offset limit"},
		{"POST /v1/vms/{vm}/snapshots", api.Operate, "take a snapshot", api.SnapshotOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"GET /v1/vms/{vm}/snapshots/{snapshot}", api.Look, "show a snapshot", nil, api.Snapshot{}, ""},
		{"DELETE /v1/vms/{vm}/snapshots/{snapshot}", api.Administer, "remove a snapshot", nil, nil, ""},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/restore", api.Operate, "go back to a snapshot", api.RestoreOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/clone", api.Administer, "make a guest of a snapshot", api.CloneOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/verify-snapshots", api.Operate, "read the snapshot of a name, or all", "", ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/backup", api.Operate, "back a guest up", api.BackupOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/vms/{vm}/restore-backup", api.Administer, "go back to a backup", api.BackupRestoreOptions{}, ndjson{api.BackupWork{}}, ""},
		{"GET /v1/backup/backups", api.Look, "list backups", nil, api.BackupList{}, "vm"},
		{"POST /v1/backup/backups/{vm}/clone", api.Administer, "make a guest of a backup", api.BackupRestoreOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/backup/backups/{vm}/test", api.Operate, "try a backup", api.BackupTestOptions{}, ndjson{api.BackupWork{}}, ""},
		{"DELETE /v1/backup/backups/{vm}/{backup}", api.Administer, "remove a backup", nil, api.Backup{}, "place force?"},
		{"POST /v1/backup/replicas/{vm}", api.Administer, "keep a replica; between nodes", api.ReplicaOptions{}, ndjson{api.ReplicaWork{}}, ""},
		{"GET /v1/backup/places", api.Administer, "list places", nil, []api.BackupPlace{}, ""},
		{"POST /v1/backup/places", api.Administer, "add a place", api.BackupPlaceOptions{}, api.BackupPlace{}, ""},
		{"DELETE /v1/backup/places/{place}", api.Administer, "forget a place", nil, nil, ""},
		{"PUT /v1/backup/places/{place}/plan", api.Administer, "set schedule and retention", api.BackupPlan{}, api.BackupPlan{}, ""},
		{"POST /v1/backup/places/{place}/check", api.Administer, "check a place", api.BackupCheckOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/backup/places/{place}/prune", api.Administer, "remove old backups", api.BackupPruneOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/vms/{vm}/export", api.Administer, "write a guest to a file or a disk", api.ExportOptions{}, ndjson{api.ExportWork{}}, ""},
		{"POST /v1/import", api.Administer, "make a guest of a file or a machine", api.ImportOptions{}, ndjson{api.ExportWork{}}, ""},
		{"GET /v1/images", api.Administer, "list fetched images", nil, []api.Image{}, ""},
		{"POST /v1/images", api.Administer, "fetch an image", api.ImageOptions{}, ndjson{api.ImageWork{}}, ""},
		{"DELETE /v1/images", api.Administer, "remove an image", nil, nil, "name"},
	}
}
