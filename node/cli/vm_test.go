package cli

import (
	"encoding/json"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"vmctl/node/api"
	"vmctl/node/api/health"
	"vmctl/vm/parse"
	"vmctl/vm/specs"
)

// TestExportNameProblem checks that export rejects a file name that misrepresents the file's
// format.
func TestExportNameProblem(t *testing.T) {
	for file, want := range map[string]bool{"till.vdi": true, "till.VHD": true, "/mnt/usb/": true, "till.vhdx": false, "till": false, "till.2026": false} {
		if why := exportNameProblem(file, ""); (why != "") != want {
			t.Errorf("%s: %q", file, why)
		}
	}
	if why := exportNameProblem("till.img", "qcow2"); why != "" {
		t.Errorf("with --format: %s", why)
	}
}

func TestDiskImageNodes(t *testing.T) {
	const spec = "name: web\ndisks: [{size: 1G}, {image: https://a/b}, {<<: {image: /c}}, 5]\ncloud_init: {user_data: 'image: https://x/y'}\n"
	document, err := parse.OnlyDocument([]byte(spec))
	if err != nil {
		t.Fatal(err)
	}
	var found []string
	for _, image := range diskImageNodes(document) {
		found = append(found, image.Value)
	}
	if got := strings.Join(found, " "); got != "https://a/b /c" {
		t.Errorf("found %s", got)
	}
	if isHTTPURL("/c") || isHTTPURL("ftp://x/y") || !isHTTPURL("https://a/b") {
		t.Error("isHTTPURL misclassifies a path or URL")
	}
}

func TestProtectionTextShowsOutputBuffering(t *testing.T) {
	v := api.VM{Protection: api.Protection{Level: "ft", Output: &api.OutputBufferingStats{MedianMS: 20, P99MS: 50, DroppedBytes: 2048}}}
	if got := protectionText(v); !strings.HasSuffix(got, "output buffered for 20 ms (p99 50 ms), 2.0 KiB dropped") {
		t.Error(got)
	}
}

func TestProtectionTextSaysWhetherDurableHolds(t *testing.T) {
	for isInForce, want := range map[bool]string{true: "resume, durable, synced", false: "resume, durable, synced, now only plain resume"} {
		v := api.VM{
			Protection: api.Protection{Level: "resume", Now: "resume", Durable: true, DurableInForce: isInForce},
			Replica:    &api.Replica{State: "synced", Trial: &api.QEMUCompatCheck{State: api.TrialLoads}},
		}
		if got := protectionText(v); got != want {
			t.Errorf("%s; want %s", got, want)
		}
	}
}

func TestShowSaysWhichPromiseHoldsForADurableGuest(t *testing.T) {
	for now, want := range map[string]string{"none": "cannot fail over", "restart": "would boot", "resume": "could lose commits"} {
		var shown strings.Builder
		w := newTable(&shown)
		printVM(w, api.VM{Protection: api.Protection{Level: "resume", Durable: true, Now: now}})
		if err := w.Flush(); err != nil || !strings.Contains(shown.String(), want) {
			t.Errorf("with the effective level %s: %v\n%s", now, err, &shown)
		}
	}
}

func TestShowSaysThatAGuestIsNotDurable(t *testing.T) {
	for _, test := range []struct {
		protection api.Protection
		isShown    bool
	}{
		{api.Protection{Level: "resume"}, true},
		{api.Protection{Level: "resume", Durable: true}, false},
		{api.Protection{Level: "resume", Configured: "restart"}, false}, // only for its migration
		{api.Protection{Level: "ft"}, false},
	} {
		var shown strings.Builder
		w := newTable(&shown)
		printVM(w, api.VM{Protection: test.protection})
		err := w.Flush()
		if err != nil || strings.Contains(shown.String(), "off; a failover loses") != test.isShown {
			t.Errorf("with %+v: %v\n%s", test.protection, err, &shown)
		}
	}
}

func TestProtectionTextShowsBlockedOutput(t *testing.T) {
	for degraded, want := range map[string]string{"run": "ft, outdated", "hold": "ft, outdated, SILENT (--degraded hold)"} {
		v := api.VM{State: "running", Protection: api.Protection{Level: "ft", Degraded: degraded}, Replica: &api.Replica{State: "outdated"}}
		v.Protection = health.Protection(v)
		if got := protectionText(v); got != want {
			t.Errorf("%s; want %s", got, want)
		}
	}
}

// TestApartFromUnknownGuest checks that a mistyped --anti-affinity name gives a warning, because the
// rule would have no effect.
func TestApartFromUnknownGuest(t *testing.T) {
	web := exampleVM
	web.Spec = specs.Spec{Name: "web", Recovery: specs.Recovery{ApartFrom: []string{"db", "dsn"}}}
	serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var answer any = web
		if r.Method == http.MethodGet {
			answer = []api.VM{web, {Name: "db"}, {Name: "dns"}}
		}
		_ = json.NewEncoder(w).Encode(answer)
	}), nil)
	for _, verb := range []string{"create", "set"} {
		code, _, stderr := run("", "vm", verb, "web", "--anti-affinity", "db,dsn")
		if code != 0 || strings.Count(stderr, "warning") != 1 || !strings.Contains(stderr, "apart from dsn, but no guest") {
			t.Errorf("%s: exit code %d, %s", verb, code, stderr)
		}
	}
}

func TestDiskMoveProgress(t *testing.T) {
	for want, m := range map[string]api.DiskMove{
		"":                                       {State: api.DiskMoved, TotalBytes: 1},
		"disk0 of web: starting the copy":        {State: api.DiskCopying},
		"disk0 of web: 25 %, 1.0 KiB of 4.0 KiB": {State: api.DiskCopying, Progress: 0.25, CopiedBytes: 1 << 10, TotalBytes: 4 << 10},
		"disk0 of web: 50 %, 2.0 KiB of 4.0 KiB, 9.0 s left": {
			State: api.DiskCopying, Progress: 0.5, CopiedBytes: 2 << 10, TotalBytes: 4 << 10, RemainingSeconds: 9,
		},
	} {
		m.VM, m.Disk = "web", "disk0"
		if got := diskMoveProgress(m); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestVerifiedText(t *testing.T) {
	for want, v := range map[string]api.ReplicaVerification{
		"equal, 2.0 KiB compared":             {State: api.VerifyEqual, ComparedBytes: 2048, TotalBytes: 2048},
		"the replica differed, 64 B repaired": {State: api.VerifyRepaired, ComparedBytes: 2048, RepairedBytes: 64},
		"equal, 2.0 KiB compared, 10 B not checked because the guest kept writing there": {
			State: api.VerifyEqual, ComparedBytes: 2048, UnsettledBytes: 10,
		},
	} {
		if got := verifiedText(v); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
	comparing := api.ReplicaVerification{VM: "web", State: api.VerifyComparing, ComparedBytes: 1, TotalBytes: 2048}
	if got := verifyProgress(comparing); got != "web: 1 B of 2.0 KiB compared, 0 %" {
		t.Error(got)
	}
	if got := lastVerifiedText(nil); got != "never" {
		t.Error(got)
	}
}

func TestResyncText(t *testing.T) {
	for want, r := range map[string]api.Replica{
		"":                  {State: "synced", Progress: 1},
		" 0 %":              {State: "resync"},
		" 25 %, 9.0 s left": {State: "resync", Progress: 0.25, RemainingSeconds: 9},
		" 50 %, 1m0s left":  {State: "resync", Progress: 0.5, RemainingSeconds: 60},
	} {
		if got := resyncProgressText(&r); got != want {
			t.Errorf("%+v: %q, want %q", r, got, want)
		}
	}
}

func TestWaitOutlastsAnUnreachableAgent(t *testing.T) {
	for _, condition := range []string{"running", "login"} {
		var polls atomic.Int32
		serveAgent(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			var answer any = api.LoginStatus{Prompt: polls.Load() > 1}
			if strings.HasSuffix(r.URL.Path, "/web") {
				switch polls.Add(1) {
				case 1:
					answer = api.VM{Name: "web", State: "paused", Run: true}
				case 2:
					w.WriteHeader(http.StatusBadGateway)
					answer = map[string]any{"error": api.Errorf(api.Unreachable, "no host answers")}
				default:
					answer = api.VM{Name: "web", State: "running", Run: true}
				}
			}
			_ = json.NewEncoder(w).Encode(answer)
		}), nil)
		if code, _, stderr := run("", "vm", "wait", "web", "--for", condition); code != 0 || polls.Load() != 3 {
			t.Errorf("--for %s: exit code %d after %d polls: %s", condition, code, polls.Load(), stderr)
		}
	}
}
