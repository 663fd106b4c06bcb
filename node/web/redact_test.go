package web

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strings"
	"testing"

	"vmctl/node/api"
)

func TestEventsHideWhatARoleMayNotRead(t *testing.T) {
	call := func(method, path, changes string) string {
		return fmt.Sprintf(`{"sequence": 1, "severity": "info", "kind": "requested", "message": "anna asks: %s %s: %s",
			"detail": {"method": "%[1]s", "path": "%[2]s", "changes": "%[3]s"}}`, method, path, changes)
	}
	events := []string{
		call("POST", "/v1/vms", "cloud_init.user=secret"), call("DELETE", "/v1/accounts/secret", ""), call("POST", "/v1/vms/till/stop", "timeout=7"),
		`{"sequence": 2, "severity": "info", "kind": "account-changed", "message": "secret has the role admin"}`,
		`{"sequence": 3, "severity": "info", "kind": "login-locked", "message": "logins from secret have failed too often"}`,
		`{"sequence": 4, "severity": "info", "kind": "events-omitted", "message": "omitted: 3 login (secret)"}`,
	}
	for _, response := range []string{strings.Join(events, "\n"), `{"history": [` + strings.Join(events, ",") + "]}"} {
		s := newSite(t, respondWith(response+`{"error": {"message": "open /mnt/secret/index"}, "away": {"nas": "/mnt/secret is empty"}}`))
		s.BackupLocations = func() []string { return []string{"/mnt/secret"} }
		for _, role := range []api.AccountRole{api.Look, api.Operate, api.Administer} {
			got, _ := s.want(http.StatusOK, "GET /v1/events", "", s.token(role))
			if strings.Contains(got, "secret") != (role == api.Administer) || strings.Contains(got, "timeout=7") != role.May(api.Operate) ||
				!strings.Contains(got, "anna asks: POST /v1/vms") {
				t.Errorf("role %s received %s", role, got)
			}
		}
	}
}

type refusingAgent struct {
	api.Router
	api.ImageCacheManager
}

func (refusingAgent) GuestName(name string) string { return name }

func (refusingAgent) PeerNames() []string { return nil }

func (refusingAgent) FindTakeover(context.Context, string) (owner, replicaNode string) { return "", "" }

func (refusingAgent) TakeOverForCommand(context.Context, string) (bool, error) { return false, nil }

func (refusingAgent) Route(string) (http.RoundTripper, error) { return nil, nil }

func (refusingAgent) UploadImage(context.Context, api.ImageUpload, io.Reader) (api.Image, error) {
	return api.Image{}, api.Errorf(api.Conflict, "no space")
}

// newSiteWithAPI serves the real routes behind the console.
func newSiteWithAPI(t *testing.T) *site {
	adopted := make(chan struct{})
	close(adopted)
	backend := &api.Backend{Router: refusingAgent{}, Images: refusingAgent{}, Adopted: adopted, Jobs: new(api.JobList), Log: slog.New(slog.DiscardHandler)}
	return newSite(t, func(w http.ResponseWriter, r *http.Request) {
		backend.Handler().ServeHTTP(w, r.WithContext(api.WithCaller(r.Context(), api.ClaimedCaller(r.Header))))
	})
}

func TestRequestsAreRefusedByName(t *testing.T) {
	s := newSiteWithAPI(t)
	s.want(http.StatusForbidden, "POST /v1/vms/till/migrate", `{"Protect": true}`, s.token(api.Operate))
	admin := s.token(api.Administer)
	for want, request := range map[string][2]string{
		"location has the control character": {"POST /v1/pools", `{"location": "dir:/red\u001b[31m"}`},
		"name has 5000 bytes":                {"POST /v1/pools", `{"name": "` + strings.Repeat("a", 5000) + `"}`},
		"already defined":                    {"POST /v1/pools", `{"dry_run": true, "dry_run": false}`},
		"max_bandwidth: a whole number":      {"POST /v1/vms/till/migrate", `{"max_bandwidth": 1.5}`},
		"dry_run: ":                          {"POST /v1/vms/till/tune?dry_run=ture", ""},
	} {
		if got, _ := s.want(http.StatusBadRequest, request[0], request[1], admin); !strings.Contains(got, want) {
			t.Errorf("%.80q: got %s, want %q", request, got, want)
		}
	}
}

func TestRefusalOfAnUploadReachesTheClient(t *testing.T) {
	s := newSiteWithAPI(t)
	image, admin := strings.Repeat("x", 32<<20), s.token(api.Administer)
	for range 10 {
		response := s.open("PUT /v1/images/upload?name=a", image, admin)
		var reply struct{ Error api.Error }
		if err := json.NewDecoder(response.Body).Decode(&reply); err != nil || reply.Error.Message != "no space" {
			t.Fatalf("got %+v, %v", reply, err)
		}
		response.Body.Close()
	}
}
