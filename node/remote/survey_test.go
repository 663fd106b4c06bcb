package remote

import (
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	"vmctl/node/api"
)

// newChain stores count sites. They are in turn protected, not protected, behind a changed key, without their first
// host, and without both hosts. absent is the URL of a missing host.
func newChain(t testing.TB, count int, absent string) Store {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		token := r.Header.Get("Authorization")
		if token == "Bearer secret" {
			t.Error("a token went to a host with another key")
		}
		_ = json.NewEncoder(w).Encode(api.Status{Protected: token == "Bearer good", Node: api.Node{Version: "1"}})
	}))
	server.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelInfo)
	server.StartTLS()
	t.Cleanup(server.Close)
	store, up, down := Store{t.TempDir()}, Host{URL: server.URL, Pin: api.KeyPin(server.Certificate())}, Host{URL: absent}
	kinds := []Site{
		{Token: "good", Hosts: []Host{up, down}}, {Token: "bad", Hosts: []Host{up}}, {Token: "secret", Hosts: []Host{{URL: up.URL, Pin: "sha256//other"}}},
		{Token: "good", Hosts: []Host{down, up}}, {Hosts: []Host{down, down}},
	}
	for i := range count {
		site := kinds[i%len(kinds)]
		if site.Name = fmt.Sprint("shop", i); store.Put(site) != nil {
			t.Fatal("cannot store a site")
		}
	}
	return store
}

func checkSurvey(t testing.TB, store Store, count int, timeout time.Duration) {
	summaries, err := store.Survey(t.Context(), timeout)
	var got, want []Health
	for _, s := range summaries {
		got = append(got, s.Health)
	}
	for _, health := range []Health{Unreachable, Refused, NotProtected, Protected, Protected} {
		want = append(want, slices.Repeat([]Health{health}, count/5)...)
	}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("got %v, %v; want %v", got, err, want)
	}
}

func TestSurveyListsTheWorstFirst(t *testing.T) {
	withoutTLS := httptest.NewServer(nil)
	defer withoutTLS.Close()
	checkSurvey(t, newChain(t, 10, "https://"+withoutTLS.Listener.Addr().String()), 10, time.Minute)
}

// BenchmarkSurvey has hosts that never answer, so it cannot be faster than the default timeout.
func BenchmarkSurvey(b *testing.B) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer silent.Close()
	for _, count := range []int{5, 200} {
		b.Run(fmt.Sprint(count, "-sites"), func(b *testing.B) {
			store := newChain(b, count, "https://"+silent.Addr().String())
			for b.Loop() {
				checkSurvey(b, store, count, 4*time.Second)
			}
		})
	}
}
