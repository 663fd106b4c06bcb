package repository

import (
	"errors"
	"fmt"
	"net/http"
	"testing"
)

func TestRefusalToDeleteIsNotTakenForALock(t *testing.T) {
	t.Parallel()
	for hold, want := range map[string]error{"OFF": ErrNotFreed, "ON": nil} {
		s := newLockSite(t)
		must(t, s.r.Remove(t.Context(), storeSnapshot(t, s.r, nil, noise(1, 1<<10), nil).ID))
		got(s.r.Prune(t.Context()))(t)
		s.setIntercept(func(w http.ResponseWriter, r *http.Request) bool {
			switch query := r.URL.Query(); {
			case query.Has("legal-hold"):
				fmt.Fprintf(w, "<LegalHold><Status>%s</Status></LegalHold>", hold)
			case r.Method == http.MethodDelete && query.Has("versionId"):
				w.WriteHeader(http.StatusForbidden)
				fmt.Fprint(w, "<Error><Code>AccessDenied</Code></Error>")
			default:
				return false
			}
			return true
		})

		s.live(42)
		_, err := s.locked.Expire(t.Context())
		if !errors.Is(err, want) {
			t.Errorf("with the legal hold %s: %v, want %v", hold, err, want)
		}
	}
}
