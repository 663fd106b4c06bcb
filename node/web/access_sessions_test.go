package web

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestSessionsOfOneUserEndOnlyEachOther(t *testing.T) {
	synctest.Test(t, func(*testing.T) {
		k := New(nil, nil, nil)
		begin := func(name string) string {
			<-time.After(time.Second)
			return hash(k.begin(session{Person: Person{Name: name}}, SessionLife))
		}
		admin, first, second := begin("admin"), begin("viewer"), begin("viewer")
		for range mostSessions - 1 {
			begin("viewer")
		}
		for sum, want := range map[string]string{admin: "admin", first: "", second: "viewer"} {
			if got := k.sessions[sum].Name; got != want {
				t.Errorf("a session of %q, want %q", got, want)
			}
		}
	})
}
