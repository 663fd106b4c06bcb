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
		{"GET /v1/status", api.Look, "show the protection status", nil, api.Status{}, ""},
		{"GET /v1/alarms", api.Look, "list the active alarms of both nodes", nil, []api.NodeAlarms{}, ""},
		{"GET /v1/ha", api.Look, "show the lease state of all guests", nil, api.HAStatus{}, ""},
		{"GET /v1/ha/{vm}", api.Look, "explain the placement of a guest", nil, api.Why{}, ""},
		{"POST /v1/ha/{vm}/promote", api.Administer, "fail a guest over to this node manually", promoting{}, api.VM{}, ""},
		{"GET /v1/what-if", api.Look, "predict what happens to the guests if a node or the witness fails", nil, []api.Outlook{}, "lost"},
		{"GET /v1/events", api.Look, "list events, or stream them with follow", nil, ndjson{api.Event{}}, "vm since after limit follow? peer?"},
		{"GET /v1/usage", api.Look, "show the resource counters of a node and its guests", nil, api.NodeUsage{}, "peer?"},
		{"GET /v1/usage/history", api.Look, "show the load history", nil, api.LoadHistory{}, "since points"},
		{"GET /v1/balance", api.Look, "recommend a guest to migrate", nil, api.Balance{}, ""},
		{"PUT /v1/balance/auto", api.Administer, "turn automatic load balancing on or off", api.Switch{}, api.Balance{}, ""},
		{"GET /v1/services", api.Look, "list services", nil, []api.Service{}, ""},
		{"POST /v1/services", api.Administer, "add or replace a service", api.Service{}, api.Service{}, ""},
		{"DELETE /v1/services/{name}", api.Administer, "remove a service", nil, nil, ""},
		{"POST /v1/node/maintenance", api.Operate, "drain this node, or return it to service", api.Switch{}, api.Maintenance{}, ""},
		{"GET /v1/node/emptying", api.Look, "show the progress of a drain", nil, api.Emptying{}, ""},
		{"POST /v1/node/shutdown", api.Administer, "drain this node and stop its agent", nil, api.Shutdown{}, ""},
		{"POST /v1/node/notify-test", api.Operate, "send a test notification to every target", nil, []api.NotifyTest{}, ""},
		{"GET /v1/node/unregistered", api.Administer, "list guests that have files on this node but no record", nil, []api.Unregistered{}, ""},
		{"POST /v1/node/unregistered/{vm}", api.Administer, "register a guest from its files", api.Registration{}, api.VM{}, ""},
		{"GET /v1/cluster", api.Look, "show the cluster", nil, api.Cluster{}, ""},
		{"DELETE /v1/cluster", api.Administer, "leave the cluster", nil, nil, ""},
		{"POST /v1/cluster/init", api.Administer, "create a cluster", founding{}, api.Cluster{}, ""},
		{"POST /v1/cluster/token", api.Administer, "create a join token for the other node", nil, api.Token{}, ""},
		{"POST /v1/cluster/join", api.Administer, "join a cluster", joining{}, api.Cluster{}, ""},
		{"PUT /v1/cluster/mode", api.Administer, "choose the tiebreaker", api.ModeChange{}, api.Cluster{}, ""},
		{"PUT /v1/cluster/lease", api.Administer, "set the lease duration", api.LeaseChange{}, api.Cluster{}, ""},
		{"POST /v1/cluster/fence/check", api.Operate, "query the peer's power state through the fencing device", nil, api.FenceCheck{}, ""},
		{"POST /v1/witness", api.Administer, "add a witness", joining{}, api.Witness{}, ""},
		{"DELETE /v1/witness", api.Administer, "remove the witness", nil, nil, ""},
		{"PUT /v1/console", api.Administer, "enable the web console and return a login link", api.ConsoleOptions{}, api.ConsoleLink{}, ""},
		{"DELETE /v1/console", api.Administer, "disable the web console", nil, nil, ""},
		{"GET /v1/accounts", api.Administer, "list users and tokens", nil, []api.Account{}, ""},
		{"POST /v1/accounts", api.Administer, "create or replace a user or token", api.Account{}, api.Account{}, ""},
		{"DELETE /v1/accounts/{name}", api.Administer, "remove a user or token", nil, nil, ""},
		{"GET /v1/vms", api.Look, "list guests", nil, []api.VM{}, "offset limit"},
		{"POST /v1/vms", api.Administer, "create a guest", vm.Spec{}, api.VM{}, "force?"},
		{"GET /v1/vms/{vm}", api.Look, "show a guest", nil, api.VM{}, ""},
		{"PATCH /v1/vms/{vm}", api.Administer, "update the given spec fields; lists are replaced entirely", vm.Spec{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}", api.Administer, "remove a guest with its disks", nil, api.Removal{}, "force?"},
		{"POST /v1/vms/{vm}/start", api.Operate, "start a guest", nil, api.VM{}, "force?"},
		{"POST /v1/vms/{vm}/stop", api.Operate, "shut a guest down", nil, api.VM{}, "timeout"},
		{"POST /v1/vms/{vm}/kill", api.Operate, "power a guest off", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/reset", api.Operate, "reset a guest", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/pause", api.Operate, "pause a guest", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/unpause", api.Operate, "resume a paused guest", nil, api.VM{}, ""},
		{"POST /v1/vms/{vm}/migrate", api.Operate, "migrate a guest to the peer", api.MigrationOptions{}, ndjson{api.Migration{}}, ""},
		{"POST /v1/vms/{vm}/verify", api.Operate, "compare a guest with its replica", nil, ndjson{api.Verification{}}, ""},
		{"POST /v1/vms/{vm}/try-ft", api.Operate, "measure the overhead of fault tolerance for a guest", api.HeldOptions{}, ndjson{api.HeldTrial{}}, ""},
		{"POST /v1/vms/{vm}/tune", api.Administer, "tune a guest through its guest agent", nil, api.Tuned{}, "dry_run?"},
		{"POST /v1/vms/{vm}/console", api.Operate, "connect to the serial console, with Upgrade: vmctl-console", nil, protocolUpgrade{}, ""},
		{"POST /v1/vms/{vm}/screen", api.Operate, "connect to the VNC server, with Upgrade: vmctl-console", nil, protocolUpgrade{}, ""},
		{"GET /v1/vms/{vm}/logs", api.Operate, "read the serial log of a guest", nil, octetStream{}, "follow?"},
		{"POST /v1/vms/{vm}/export-kept", api.Administer, "export diverged disks to image files on this node", api.KeptExportOptions{}, ndjson{api.KeptExport{}}, ""},
		{"DELETE /v1/vms/{vm}/kept/{epoch}", api.Administer, "remove diverged disks", nil, nil, "here?"},
		{"POST /v1/vms/{vm}/disks", api.Administer, "add a disk", vm.Disk{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}/disks/{disk}", api.Administer, "remove a disk", nil, api.VM{}, "delete?"},
		{"POST /v1/vms/{vm}/disks/{disk}/resize", api.Administer, "enlarge a disk", resizing{}, api.VM{}, "force?"},
		{"POST /v1/vms/{vm}/disks/{disk}/move", api.Administer, "relocate a disk", api.DiskMoveOptions{}, ndjson{api.DiskMove{}}, ""},
		{"POST /v1/vms/{vm}/nics", api.Administer, "add a NIC", vm.NIC{}, api.VM{}, "force?"},
		{"DELETE /v1/vms/{vm}/nics/{nic}", api.Administer, "remove a NIC", nil, api.VM{}, ""},
		{"GET /v1/snapshots", api.Look, "list all snapshots", nil, []api.Snapshot{}, "offset limit"},
		{"GET /v1/vms/{vm}/snapshots", api.Look, "list a guest's snapshots", nil, []api.Snapshot{}, "offset limit"},
		{"POST /v1/vms/{vm}/snapshots", api.Operate, "take a snapshot", api.SnapshotOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"GET /v1/vms/{vm}/snapshots/{snapshot}", api.Look, "show a snapshot", nil, api.Snapshot{}, ""},
		{"DELETE /v1/vms/{vm}/snapshots/{snapshot}", api.Administer, "remove a snapshot", nil, nil, ""},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/restore", api.Operate, "revert a guest to a snapshot", api.RestoreOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/snapshots/{snapshot}/clone", api.Administer, "create a guest from a snapshot", api.CloneOptions{}, ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/verify-snapshots", api.Operate, "verify the named snapshot, or all snapshots of a guest", "", ndjson{api.SnapshotWork{}}, ""},
		{"POST /v1/vms/{vm}/backup", api.Operate, "back a guest up", api.BackupOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/vms/{vm}/restore-backup", api.Administer, "restore a guest from a backup", api.BackupRestoreOptions{}, ndjson{api.BackupWork{}}, ""},
		{"GET /v1/backup/backups", api.Look, "list backups", nil, api.BackupList{}, "vm"},
		{"POST /v1/backup/backups/{vm}/clone", api.Administer, "create a guest from a backup", api.BackupRestoreOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/backup/backups/{vm}/test", api.Operate, "run a restore test", api.BackupTestOptions{}, ndjson{api.BackupWork{}}, ""},
		{"DELETE /v1/backup/backups/{vm}/{backup}", api.Administer, "remove a backup", nil, api.Backup{}, "place force?"},
		{"POST /v1/backup/replicas/{vm}", api.Administer, "back up a replica (internal, between nodes)", api.ReplicaOptions{}, ndjson{api.ReplicaWork{}}, ""},
		{"GET /v1/backup/places", api.Administer, "list backup targets", nil, []api.BackupPlace{}, ""},
		{"POST /v1/backup/places", api.Administer, "add a backup target", api.BackupPlaceOptions{}, api.BackupPlace{}, ""},
		{"DELETE /v1/backup/places/{place}", api.Administer, "remove a backup target without deleting its data", nil, nil, ""},
		{"PUT /v1/backup/places/{place}/plan", api.Administer, "set schedule and retention", api.BackupPlan{}, api.BackupPlan{}, ""},
		{"POST /v1/backup/places/{place}/check", api.Administer, "check the integrity of a backup target", api.BackupCheckOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/backup/places/{place}/prune", api.Administer, "remove old backups", api.BackupPruneOptions{}, ndjson{api.BackupWork{}}, ""},
		{"POST /v1/vms/{vm}/export", api.Administer, "export a guest to a file or a block device", api.ExportOptions{}, ndjson{api.ExportWork{}}, ""},
		{"POST /v1/import", api.Administer, "import a guest from a file or a running machine", api.ImportOptions{}, ndjson{api.ExportWork{}}, ""},
		{"GET /v1/images", api.Administer, "list downloaded images", nil, []api.Image{}, ""},
		{"POST /v1/images", api.Administer, "download an image", api.ImageOptions{}, ndjson{api.ImageWork{}}, ""},
		{"DELETE /v1/images", api.Administer, "remove an image", nil, nil, "name"},
	}
}
