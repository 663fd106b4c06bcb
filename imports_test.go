package main

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// layers lists the module's layers, highest first. A package may import only from its own layer or
// from a layer on a lower line. A package that is not listed belongs to the layer of its nearest
// listed parent directory. A layer may be listed before it has any package.
var layers = []string{
	".",
	"node/cli node/e2e",
	"packaging node/demo node/nodetest",
	"node node/witness node/apply",
	"node/service/recorder",
	"node/monitor node/service/agenttest node/service/attachments node/service/backup node/service/dr " +
		"node/service/selfcheck node/service/transfer node/service/upgrades",
	"node/service/components node/service/snapshots",
	"node/service/balance node/service/disks node/service/migration node/service/site",
	"node/service/guests",
	"node/service/status",
	"node/service/topology",
	"node/service/membership node/service/uplinks",
	"node/service/devices node/service/storage",
	"node/service/capacity",
	"node/service/hardware",
	"node/service node/peerapi",
	"node/guest",
	"node/replication",
	"node/run",
	"node/state",
	"node/audit node/backupconfig node/cluster node/fence node/hostnet node/offsite node/remote node/systemd",
	"node/vote node/registry",
	"node/events node/history node/lease node/admission node/clock node/doctor node/drives node/pool node/metrics node/support node/unlock node/web",
	"node/api node/records node/task node/transport",
	"node/availability",
	"migrate node/model node/operation node/throttle node/upgrade",
	"node/replication/checkpoint",
	"node/replication/mirror node/replication/replica",
	"node/replication/ledger node/replication/undo snapshot",
	"node/protocol",
	"vm",
	"ha/wire",
	"ha store",
}

// layerLevels maps each layer to its level. Higher layers have higher levels.
var layerLevels = func() map[string]int {
	levels := map[string]int{}
	for i, line := range layers {
		for _, layer := range strings.Fields(line) {
			levels[layer] = len(layers) - i
		}
	}
	return levels
}()

// allowedImporters restricts who may import certain packages. Each key is an external module or an
// internal helper package, and its value lists the only layers that may import it.
var allowedImporters = map[string][]string{
	"go.etcd.io/bbolt":                    {"store"},
	"go.etcd.io/etcd":                     {"node/registry"},
	"vmctl/node/registry/member":          {"."},
	"github.com/urfave/cli/v2":            {"node/cli"},
	"github.com/vishvananda/netlink":      {"vm", "node/e2e", "packaging"},
	"github.com/digitalocean/go-qemu/qmp": {"vm"},
	"github.com/minio/minio-go/v7":        {"snapshot"},
	"vmctl/vm/qmp":                        {"vm", "node/e2e", "packaging"},
}

// edge lists the directories whose packages serve, call or present the HTTP API. Only these
// packages and package node may import node/api. All other packages use node/model instead, so that
// HTTP types do not become the domain model.
var edge = []string{
	"node/api", "node/apply", "node/remote", "node/audit", "node/backupconfig", "node/cli", "node/demo", "node/e2e", "node/metrics",
	"node/monitor", "node/nodetest", "node/peerapi", "node/service", "node/web", "node/witness", "packaging",
}

// isEdge reports whether a package may import node/api. A package below node/ may do so only if the
// variable edge lists its directory.
func isEdge(importPath string) bool {
	return importPath == "vmctl/node" || slices.ContainsFunc(edge, func(dir string) bool { return within(importPath, "vmctl/"+dir) })
}

type goPackage struct {
	ImportPath, Dir, Doc                                     string
	Imports, TestImports, XTestImports, GoFiles, TestGoFiles []string
}

func packages(t *testing.T) []goPackage {
	t.Helper()
	out, err := exec.Command("go", "list", "-buildvcs=false", allTags, "-json", "./...").Output()
	if err != nil {
		t.Fatal(err)
	}
	var list []goPackage
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var p goPackage
		if err := decoder.Decode(&p); err != nil {
			t.Fatal(err)
		}
		list = append(list, p)
	}
	return list
}

// layerOf returns the layer of a package: the longest listed path that contains the package.
func layerOf(importPath string) (layer string, known bool) {
	path := strings.TrimPrefix(strings.TrimPrefix(importPath, "vmctl"), "/")
	if path == "" {
		return ".", true
	}
	for r := path; r != "."; r = filepath.Dir(r) {
		if _, ok := layerLevels[r]; ok {
			return r, true
		}
	}
	return "", false
}

// serviceFixtures are the packages of higher layers that the services' tests share.
var serviceFixtures = []string{"vmctl/node/service/agenttest", "vmctl/node/nodetest", "vmctl/node/cli/clitest"}

// checkImport returns why package from must not import package to, or "" if the import is allowed.
// Test files have two more rights: they may import other layers of the same level, and this
// module's packages that allowedImporters restricts. They still must not import a higher layer, except
// for serviceFixtures.
func checkImport(from, to string, test bool) string {
	layer, known := layerOf(from)
	if !known {
		return from + " belongs to no layer"
	}
	internal := within(to, "vmctl")
	if layer == "ha" && !internal && strings.Contains(to, ".") {
		return from + " imports " + to + ": ha uses the standard library only"
	}
	for path, importers := range allowedImporters {
		if within(to, path) && !slices.Contains(importers, layer) && !(test && internal) {
			return from + " imports " + to + ", which belongs to " + strings.Join(importers, ", ")
		}
	}
	if !internal {
		return ""
	}
	target, known := layerOf(to)
	switch {
	case !known:
		return to + " belongs to no layer"
	case !isEdge(from) && within(to, "vmctl/node/api"):
		return from + " imports " + to + ", which belongs to the packages at the edge: use node/model"
	case !isEdge(from) && isEdge(to) && layer != "." && !test:
		return from + " imports " + to + ": the core must not depend on a package at the edge"
	case layer == target, layerLevels[target] < layerLevels[layer], test && layerLevels[target] == layerLevels[layer]:
		return ""
	case test && slices.Contains(serviceFixtures, to) && within(from, "vmctl/node/service"):
		return ""
	}
	return from + " imports " + to + ": a package may import only from its own layer or a lower one"
}

// within reports whether path is dir or lies below dir.
func within(path, dir string) bool { return path == dir || strings.HasPrefix(path, dir+"/") }

func TestImportLayers(t *testing.T) {
	for _, p := range packages(t) {
		for _, to := range slices.Concat(p.TestImports, p.XTestImports) {
			if bad := checkImport(p.ImportPath, to, true); bad != "" {
				t.Errorf("a test of %s", bad)
			}
		}
		for _, to := range p.Imports {
			if bad := checkImport(p.ImportPath, to, false); bad != "" {
				t.Error(bad)
			}
			if within(to, "vmctl") && strings.HasSuffix(to, "test") && !strings.HasSuffix(p.ImportPath, "test") {
				t.Errorf("%s imports %s, which is for tests only", p.ImportPath, to)
			}
		}
	}
}

// TestClientsAreLight checks that a program that only talks to the API, or reads specs, links nothing
// that runs QEMU, configures the host or stores data.
func TestClientsAreLight(t *testing.T) {
	heavy := []string{
		"github.com/cilium/ebpf", "github.com/google/nftables", "github.com/vishvananda/netlink", "github.com/mdlayher/netlink",
		"github.com/godbus/dbus", "github.com/digitalocean/go-qemu", "go.etcd.io", "github.com/minio",
	}
	light := []string{"vmctl/vm/specs", "vmctl/vm/cloudinit", "vmctl/vm/localtime", "vmctl/vm/logfile", "vmctl/vm/parse", "vmctl/vm/redact", "vmctl/vm/tune", "vmctl/vm/wait"}
	for _, client := range []string{"./vm/specs", "./node/api", "./node/remote"} {
		out, err := exec.Command("go", "list", "-deps", client).Output()
		if err != nil {
			t.Fatalf("go list: %v\n%s", err, stderrOf(err))
		}
		for dep := range strings.FieldsSeq(string(out)) {
			isHeavy := slices.ContainsFunc(heavy, func(module string) bool { return within(dep, module) })
			if isHeavy || within(dep, "vmctl/vm") && !slices.Contains(light, dep) {
				t.Errorf("%s depends on %s", client, dep)
			}
		}
	}
}

// TestOnlyMembershipKnowsOfEtcd keeps pairs and grown clusters from becoming two modes of the whole agent.
func TestOnlyMembershipKnowsOfEtcd(t *testing.T) {
	membership := []string{"node/cluster", "node/registry", "node/service/membership", "node/service/topology"}
	asks := regexp.MustCompile(`\bIsGrown\b|\.Roster\(\)|Members\.Peer\(\)|\b[pP]eers\.(Members|Syncer|Monitor|Presence)\b`)
	for _, path := range goFiles(t) {
		isTest := strings.HasSuffix(path, "_test.go") || strings.HasSuffix(filepath.Dir(path), "test")
		if isTest || slices.ContainsFunc(membership, func(dir string) bool { return within(path, dir) }) {
			continue
		}
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if found := asks.Find(data); found != nil {
			t.Errorf("%s has %s: ask a method of cluster.Peers, or package topology, instead", path, found)
		}
	}
}

// TestCheckImport proves that TestImportLayers can fail.
func TestCheckImport(t *testing.T) {
	for _, test := range []struct {
		from, to               string
		allowed, allowedInTest bool // allowed in production code, allowed in a test
	}{
		{"vmctl", "vmctl/node/cli", true, true},
		{"vmctl/packaging/lab", "vmctl/packaging/testguest/work", true, true},
		{"vmctl/node", "vmctl/packaging/testguest", false, false},
		{"vmctl/node/api", "vmctl/node/cli", false, false},
		{"vmctl/node", "vmctl/node/guest", true, true},
		{"vmctl/node/guest", "vmctl/node", false, false},
		{"vmctl/node/replication", "vmctl/node/guest", false, false},
		{"vmctl/node/audit", "vmctl/node/cluster", false, true},
		{"vmctl/node/api", "vmctl/node/lease", false, false},
		{"vmctl/node/events", "vmctl/node/lease", false, true},
		{"vmctl/node/lease", "vmctl/node/transport", true, true},
		{"vmctl/node/unheard/of", "vmctl/node/witness", false, true},
		{"vmctl/migrate", "vmctl/node/replication/mirror", true, true},
		{"vmctl/vm/memory", "vmctl/node", false, false},
		{"vmctl/snapshot", "vmctl/migrate", false, false},
		{"vmctl/vm", "vmctl/snapshot", false, false},
		{"vmctl/store", "vmctl/vm", false, false},
		{"vmctl/ha", "vmctl/store", false, true},
		{"vmctl/ha/sim", "vmctl/ha", true, true},
		{"vmctl/ha/sim", "golang.org/x/sys/unix", false, false},
		{"vmctl/vm/host", "vmctl/vm/qmp", true, true},
		{"vmctl/packaging/bench/burdened", "vmctl/vm/qmp", true, true},
		{"vmctl/node", "vmctl/vm/qmp", false, true},
		{"vmctl/snapshot", "vmctl/vm/qmp/qmptest", false, true},
		{"vmctl/node", "go.etcd.io/bbolt", false, false},
		{"vmctl/node/api", "github.com/urfave/cli/v2", false, false},
		{"vmctl/node", "vmctl/node/api", true, true},
		{"vmctl/node/service", "vmctl/node/api", true, true},
		{"vmctl/node/service/guests", "vmctl/node/service/agenttest", false, true},
		{"vmctl/node/guest", "vmctl/node/service/agenttest", false, false},
		{"vmctl/node/service/guests", "vmctl/node/cli/clitest", false, true},
		{"vmctl/node/service/guests", "vmctl/node/cli", false, false},
		{"vmctl/node/metrics", "vmctl/node/api", true, true},
		{"vmctl/packaging/lab", "vmctl/node/api", true, true},
		{"vmctl/node/guest", "vmctl/node/api", false, false},
		{"vmctl/node/events", "vmctl/node/api", false, false},
		{"vmctl/node/state/statetest", "vmctl/node/api", false, false},
		{"vmctl/node/records", "vmctl/node/api", false, false},
		{"vmctl/node/lease", "vmctl/node/api/openapitest", false, false},
		{"vmctl/node/unheard/of", "vmctl/node/api", false, false},
		{"vmctl/node/guest", "vmctl/node/metrics", false, true},
		{"vmctl/node/guest", "vmctl/node/model", true, true},
		{"vmctl/node/api", "vmctl/node/model", true, true},
		{"vmctl/node/model", "vmctl/node/api", false, false},
		{"vmctl/node/model", "vmctl/node/records", false, false},
		{"vmctl/attic", "fmt", false, false},
	} {
		if bad := checkImport(test.from, test.to, false); (bad == "") != test.allowed {
			t.Errorf("%s -> %s: %q", test.from, test.to, bad)
		}
		if bad := checkImport(test.from, test.to, true); (bad == "") != test.allowedInTest {
			t.Errorf("a test of %s -> %s: %q", test.from, test.to, bad)
		}
	}
}
