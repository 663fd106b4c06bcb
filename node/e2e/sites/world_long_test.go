//go:build long

package sites

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"vmctl/node/api"
	"vmctl/packaging/lab"
)

const (
	repoRoot = "../../.."
	patience = 2 * time.Minute
)

var (
	binary    string
	testGuest lab.GuestBootFiles
)

func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "vmctl-sites-")
	if err == nil {
		defer os.RemoveAll(dir)
		binary, testGuest, err = lab.BuildVmctlAndGuest(context.Background(), repoRoot, dir)
	}
	if err != nil {
		panic(err)
	}
	m.Run()
}

// world is a shop, which is a pair with a witness, and a head office with one host, which accepts it as "leeds".
type world struct {
	*testing.T
	*lab.Lab
	hq          *lab.Host
	line        *line
	fingerprint string
}

func newWorld(t *testing.T) *world {
	w := newEmptyWorld(t, 3)
	w.must(w.FormCluster(t.Context()))
	w.run(w.A, "ha", "timing", "4s")
	w.addSite(w.A, w.accept())
	return w
}

// newEmptyWorld has hosts that are off.
func newEmptyWorld(t *testing.T, hosts int) *world {
	l, err := lab.NewWithNodes(t.Context(), binary, hosts, t.Logf)
	if err != nil {
		t.Fatal(err)
	}
	w := &world{T: t, Lab: l, hq: l.Node("c")}
	t.Cleanup(func() {
		for i := 0; t.Failed() && i < hosts; i++ {
			t.Logf("the agent of %s:\n%s", l.Nodes()[i].Name, lab.TailFile(l.Nodes()[i].AgentLogPath(), 25))
		}
		w.must(l.Close())
	})
	w.line, err = newLine(l, w.hq.Addr+":7443")
	w.must(err)
	t.Cleanup(w.line.close)
	return w
}

func (w *world) accept(flags ...string) (token string) {
	var link api.ConsoleLink
	w.decode(&link, w.hq, "console", "enable")
	w.fingerprint = link.Fingerprint
	return w.run(w.hq, append([]string{"dr", "accept", "leeds", "--map", "br0=br0"}, flags...)...)
}

func (w *world) addSite(h *lab.Host, token string, flags ...string) {
	w.Helper()
	w.run(h, append([]string{"dr", "site", "add", "hq", "https://" + w.line.listener.Addr().String(), "--token", token, "--fingerprint", w.fingerprint}, flags...)...)
}

func (w *world) must(err error) {
	w.Helper()
	if err != nil {
		w.Fatal(err)
	}
}

func (w *world) run(h *lab.Host, args ...string) string {
	w.Helper()
	began := time.Now()
	out, err := h.RunVmctl(w.Context(), args...)
	w.must(err)
	w.Logf("%s# vmctl %.100s (%.1f s)\n%.600s", h.Name, strings.Join(args, " "), time.Since(began).Seconds(), out)
	return strings.TrimSpace(out)
}

func (w *world) decode(into any, h *lab.Host, args ...string) {
	w.Helper()
	w.must(json.Unmarshal([]byte(w.run(h, append([]string{"--output", "json"}, args...)...)), into))
}

// refused fails unless a command fails with a text.
func (w *world) refused(text string, h *lab.Host, args ...string) {
	w.Helper()
	if _, err := h.RunVmctl(w.Context(), args...); err == nil || !strings.Contains(err.Error(), text) {
		w.Fatalf("vmctl %s must fail with %q: %v", strings.Join(args, " "), text, err)
	}
}

func (w *world) await(condition func() error) {
	w.Helper()
	w.must(lab.Eventually(w.Context(), patience, func() error { time.Sleep(100 * time.Millisecond); return condition() }))
}

func (w *world) copyOf(h *lab.Host, name string) (api.DRGuest, error) {
	client := h.API()
	defer client.Close()
	status, err := api.DRClient{Client: client}.Status(w.Context())
	if i := slices.IndexFunc(status.Guests, func(g api.DRGuest) bool { return g.VM == name || g.UUID == name }); i >= 0 {
		return status.Guests[i], nil
	}
	return api.DRGuest{}, errors.Join(err, fmt.Errorf("%s does not list %s", h.Name, name))
}

// awaitCopy waits until a host knows of a point that was taken after the call.
func (w *world) awaitCopy(h *lab.Host, name string) api.DRGuest {
	w.Helper()
	return w.awaitCopySince(h, name, time.Now())
}

func (w *world) awaitCopySince(h *lab.Host, name string, since time.Time) (copied api.DRGuest) {
	w.Helper()
	w.await(func() (err error) {
		if copied, err = w.copyOf(h, name); err == nil && (copied.Time == nil || copied.Time.Before(since)) {
			err = fmt.Errorf("no new point: %+v", copied)
		}
		return err
	})
	return copied
}

func (w *world) awaitProblem(h *lab.Host, name, text string) {
	w.Helper()
	w.await(func() error {
		if copied, err := w.copyOf(h, name); err != nil || !strings.Contains(copied.Problem, text) {
			return errors.Join(err, fmt.Errorf("the problem is not %q: %+v", text, copied))
		}
		return nil
	})
}

func (w *world) awaitGuest(h *lab.Host, name string, condition func(api.VM) error) (v api.VM) {
	w.Helper()
	client := h.API()
	defer client.Close()
	w.await(func() (err error) {
		if v, err = client.VM(w.Context(), name); err != nil {
			return err
		}
		return condition(v)
	})
	return v
}

func isStreamed(v api.VM) error {
	if v.Filling != nil {
		return errors.New("it is still streaming")
	}
	return nil
}

func (w *world) awaitOutput(text string, h *lab.Host, args ...string) {
	w.Helper()
	w.await(func() error {
		if out, err := h.RunVmctl(w.Context(), args...); !strings.Contains(out, text) {
			return errors.Join(err, fmt.Errorf("vmctl %s lacks %q: %s", strings.Join(args, " "), text, out))
		}
		return nil
	})
}
