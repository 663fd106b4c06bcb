package gates_test

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/node/cli/clitest"
	"vmctl/node/service/agenttest"
	"vmctl/vm/specs"
)

// specScene has settings that are fine until a rival guest appears.
type specScene struct {
	settings   string // a patch of plainSpec
	cloneFlags string // give a clone those of them that it does not inherit
	addRival   func(*agenttest.Agent)
	says       string // a part of the refusal or the warning
	output     string // of the way's last command
}

const (
	plainSpec = `{name: web, memory: 64M, guest_agent: false, protection: {level: restart}, autostart: true,
		nics: [{bridge: br0, mac: "52:54:00:00:00:01"}], cloud_init: {ip: [10.0.0.1/24], network_config: ""}}`
	contestedNIC = `nics: [{bridge: br0, mac: "52:54:00:00:00:09"}]`
)

func patched(n *agenttest.Agent, patches ...string) specs.Spec {
	spec, err := specs.ParseSpec([]byte(plainSpec))
	n.Must(err)
	for _, patch := range patches {
		spec, err = specs.PatchSpec(spec, []byte(patch))
		n.Must(err)
	}
	return spec
}

// against runs a command once the rival exists.
func (c *specScene) against(n *agenttest.Agent, command string) error {
	c.addRival(n)
	result := clitest.Run(n, command)
	c.output = result.Output()
	return result.Err()
}

// file writes the guest with the scene's settings to a file.
func (c *specScene) file(n *agenttest.Agent, extra string) string {
	text, err := json.Marshal(patched(n, c.settings, extra))
	n.Must(err)
	path := userPath(n, "web.json")
	n.Must(os.WriteFile(path, text, 0o600))
	return path
}

func userPath(n *agenttest.Agent, name string) string {
	return filepath.Join(n.Config.StateDir, "..", name)
}

// runStoreAndChange runs the guest with the scene's settings, has store save it, and runs it again with the plain ones.
func (c *specScene) runStoreAndChange(n *agenttest.Agent, store string) (id string) {
	id = n.MustRun(patched(n, c.settings))
	time.Sleep(3 * time.Second)
	clitest.MustRun(n, store)

	n.Must(n.Do("web", api.Kill))
	n.Must(n.Set("web", plainSpec, false))
	n.Must(n.Do("web", api.Start))
	time.Sleep(3 * time.Second)
	return id
}

func addTargetForSpecs(n *agenttest.Agent) {
	dir := userPath(n, "backups")
	n.Must(os.Mkdir(dir, 0o700))
	_, err := api.BackupClient{Client: n.Client}.AddPlace(n.T.Context(), api.BackupTargetOptions{Name: "nas", URL: "dir:" + dir})
	n.Must(err)
}

// runWithSecondSite runs the guest until the second site has a recovery point.
func runWithSecondSite(s *agenttest.Site, spec specs.Spec) {
	s.AddSecondSite()
	clitest.MustRun(s.Second, "vmctl dr accept shop --map br0=br0")
	s.A.MustRun(spec)
	clitest.MustRun(s.A, "vmctl dr enable web")
	time.Sleep(20 * time.Second)
}

func judgeRefused(s *agenttest.Site, c *specScene, outcome error) {
	if outcome == nil || !strings.Contains(outcome.Error(), c.says) {
		s.T.Errorf("got %v, want a refusal with %q", outcome, c.says)
	}
}

const (
	addedWhileStopped = "a stopped guest is admitted when it starts"
	getsOwnAddresses  = "a clone gets addresses of its own"
)

// restoringWays have no other address to offer. A guest that is restored in place could boot with its present one.
var restoringWays = []string{"import", "backup restore of a removed guest", "dr promote", "dr failback"}

// exceptWays excepts the named ways from a guard of IP addresses, and those that set no such address.
func exceptWays(names []string, why string) map[string]string {
	except := map[string]string{"nic add": "it sets no IP address", "crash policy": "it changes no setting at all"}
	for _, name := range names {
		except[name] = why
	}
	return except
}

// contestAddress gives the rival 10.0.0.9, which settings has too.
func contestAddress(settings string) func(*agenttest.Site) *specScene {
	addRival := func(n *agenttest.Agent) {
		_, err := n.Creator.Create(n.T.Context(), patched(n, "name: rival", "nics: [{bridge: br0}]", "cloud_init: {ip: [10.0.0.9/24]}"), true)
		n.Must(err)
	}
	return func(*agenttest.Site) *specScene {
		return &specScene{settings: contestedNIC + "\n" + settings, cloneFlags: " --ip 10.0.0.9/24", addRival: addRival, says: "10.0.0.9, which guest"}
	}
}

var specGuards = []guard[*specScene]{
	{
		name: "MAC address",
		arrange: func(*agenttest.Site) *specScene {
			addRival := func(n *agenttest.Agent) {
				n.MustCreate(patched(n, "name: rival", contestedNIC, "cloud_init: {ip: [10.0.0.2/24]}"))
			}
			return &specScene{settings: contestedNIC, addRival: addRival, says: "which guest rival on node"}
		},
		judge:  judgeRefused,
		except: map[string]string{"clone": getsOwnAddresses},
	},
	{
		name:    "new IP address",
		arrange: contestAddress("cloud_init: {ip: [10.0.0.9/24]}"),
		judge:   judgeRefused,
		except:  exceptWays(restoringWays, "it restores an address that the guest has had"),
	},
	{
		name:    "new IP address in a network configuration",
		arrange: contestAddress(`cloud_init: {ip: [], network_config: "{version: 2, ethernets: {eth0: {addresses: [10.0.0.9/24]}}}"}`),
		judge:   judgeRefused,
		except:  exceptWays(restoringWays, "it restores an address that the guest has had"),
	},
	{
		name:    "restored IP address",
		arrange: contestAddress("cloud_init: {ip: [10.0.0.9/24]}"),
		judge: func(s *agenttest.Site, c *specScene, outcome error) {
			if outcome != nil || !strings.Contains(c.output, c.says) {
				s.T.Errorf("got %v and %q, want a warning with %q", outcome, c.output, c.says)
			}
		},
		except: exceptWays([]string{"create", "set", "pending change", "apply", "clone", "snapshot restore", "backup restore"},
			"it can do with another address"),
	},
	{
		name: "memory",
		arrange: func(*agenttest.Site) *specScene {
			addRival := func(n *agenttest.Agent) { n.MustRun(agenttest.Spec("rival", specs.ProtectRestart)) }
			return &specScene{settings: "memory: 512M", addRival: addRival, says: "MiB of memory"}
		},
		judge:  judgeRefused,
		except: map[string]string{"set": addedWhileStopped, "apply": addedWhileStopped, "nic add": "it adds no memory"},
	},
}

const (
	creatorCallers = "node/service/guests.Creator."
	editorCallers  = "node/service/guests.Editor."
	restoreCallers = "node/service/snapshots.Restorer."
)

var specWays = []way[*specScene]{
	{
		name:    "create",
		callers: []string{creatorCallers + "checkFits", creatorCallers + "admit"},
		take: func(s *agenttest.Site, c *specScene) error {
			return c.against(s.A, "vmctl vm create --file "+c.file(s.A, "{}"))
		},
	},
	{
		name:    "set", // and every other user of Editor.Reconfigure, such as the edits of disks
		callers: []string{editorCallers + "reconfigure", editorCallers + "applySpec", "node/service/guests.storeSpec"},
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustCreate(patched(s.A))
			c.addRival(s.A)
			v, err := s.A.Client.Change(s.T.Context(), "web", []byte(c.settings))
			c.output = strings.Join(v.Warnings, "\n")
			return err
		},
	},
	{
		name:    "pending change",
		callers: []string{"node/service/guests.PendingChanges.checkNext"},
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustRun(patched(s.A))
			c.addRival(s.A)
			_, err := s.A.Client.ChangeOrDefer(s.T.Context(), "web", []byte(c.settings))
			return err
		},
	},
	{
		name: "nic add",
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustCreate(patched(s.A))
			return c.against(s.A, "vmctl vm nic add web bridge=br0,mac="+patched(s.A, c.settings).NICs[0].MAC)
		},
	},
	{
		name:    "apply",
		callers: []string{"node/apply.planner.checkSite"},
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustCreate(patched(s.A))
			path := userPath(s.A, "site.yaml")
			s.Must(os.WriteFile(path, []byte("name: web\n"+c.settings), 0o600))
			return c.against(s.A, "vmctl apply -f "+path)
		},
	},
	{
		name: "clone",
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustCreate(patched(s.A, c.settings))
			return c.against(s.A, "vmctl vm clone web copy"+c.cloneFlags)
		},
	},
	{
		name: "import",
		take: func(s *agenttest.Site, c *specScene) error {
			s.A.MustCreate(patched(s.A, c.settings))
			path := userPath(s.A, "web.vmctl")
			_, err := s.A.Client.ExportGuest(s.T.Context(), "web", api.ExportOptions{Path: path}, agenttest.IgnoreProgress)
			s.Must(err)
			clitest.MustRun(s.A, "vmctl vm rm web --force")
			return c.against(s.A, "vmctl import "+path)
		},
	},
	{
		name:    "snapshot restore",
		callers: []string{restoreCallers + "admit", restoreCallers + "switchOver", "node/guest.SnapshotRestorer.applyDisks"},
		take: func(s *agenttest.Site, c *specScene) error {
			c.runStoreAndChange(s.A, "vmctl snapshot create web before")
			return c.against(s.A, "vmctl snapshot restore web before")
		},
	},
	{
		name: "backup restore",
		take: func(s *agenttest.Site, c *specScene) error {
			addTargetForSpecs(s.A)
			c.runStoreAndChange(s.A, "vmctl backup run web")
			return c.against(s.A, "vmctl backup restore web")
		},
	},
	{
		name: "backup restore of a removed guest",
		take: func(s *agenttest.Site, c *specScene) error {
			addTargetForSpecs(s.A)
			c.runStoreAndChange(s.A, "vmctl backup run web")
			clitest.MustRun(s.A, "vmctl vm rm web --force")
			return c.against(s.A, "vmctl backup restore web")
		},
	},
	{
		name: "crash policy",
		take: func(s *agenttest.Site, c *specScene) error {
			id := c.runStoreAndChange(s.A, "vmctl snapshot create web before")
			s.Must(s.A.Set("web", "restart: {on_crash: snapshot}", false))
			c.addRival(s.A)
			c.says = "would undo changes of its settings" // it is refused before any guard is asked

			s.A.QEMU.Crash(id)
			time.Sleep(10 * time.Second)
			return errors.New(strings.Join(s.A.Logged("snapshot-booted"), "\n"))
		},
	},
	{
		name:    "dr promote",
		callers: []string{"node/service/snapshots.checkAddresses"},
		take: func(s *agenttest.Site, c *specScene) error {
			runWithSecondSite(s, patched(s.A, c.settings))
			s.Inject(agenttest.PowerCut, "a", "b")
			return c.against(s.Second, "vmctl dr promote web --confirm-site-off")
		},
	},
	{
		name: "dr failback",
		take: func(s *agenttest.Site, c *specScene) error {
			runWithSecondSite(s, patched(s.A))
			clitest.MustRun(s.A, "vmctl dr move web --to hq")
			time.Sleep(20 * time.Second)

			s.Must(s.Second.Do("web", api.Kill))
			s.Must(s.Second.Set("web", c.settings, false))
			s.Must(s.Second.Do("web", api.Start))
			time.Sleep(20 * time.Second)
			return c.against(s.A, "vmctl dr move web --from hq")
		},
	},
}

func TestSpecGate(t *testing.T) {
	gate[*specScene]{
		primitives: []string{
			// These give a guest its spec. The records that are updated in place are all named r.
			"r.Spec=", "r.Spec.Name=", "r.SetSpec", "storeSpec", "Restorer.Restore", "Restorer.RestoreDifferences", "NewGuestAtEpoch", "NewGuestFromFiles",
			// These are the gate and its checks, of which there must be no copies.
			"Proposal", "CheckClusterConstraints", "CheckAddresses", "CheckRestoredAddresses", "CheckMACs", "sharedIPs", "checkLockedDisksStay",
		},
		guards: specGuards,
		ways:   specWays,
		exempt: map[string]string{
			"node/service/guests.SpecGate.Admit":            "it is the gate",
			"node/admission.Cluster.CheckAddresses":         "it is a part of the gate",
			"node/admission.Cluster.CheckRestoredAddresses": "it is a part of the gate",

			editorCallers + "storeNameInStep":          "it passes the gate, but a name is nothing that a guard judges",
			"node/service/disks.Mover.planSharedMove":  "it passes the gate, but a disk's pool is nothing that a guard judges",
			"node/service/guests.Registrar.buildGuest": "it adopts a guest that has had this spec on this host, and so only warns",

			"node/service/guests.recoverChange":               "it completes a change that has passed the gate",
			"node/replication.storeHardware":                  "it stores a change that has passed the gate",
			"node/service/snapshots.Cloner.startFromMemory":   "the guest keeps the spec with which it has just been created",
			"node/replication.localImages.RecordDiskSize":     "it notes the size that a disk has",
			"node/service/migration.migrationJob.reserveLive": "it changes only the level, and only for the migration",
			"node/records.Guest.SetSpec":                      "it stores nothing",
			"node/records.Guest.withEachSpec":                 "it withholds or restores the secrets of a spec that has passed the gate",
			"node/guest.Manager.NewGuest":                     "it stores nothing",
		},
	}.run(t)
}
