package api

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"testing"
)

// fakeVerifier reports a scripted series of updates. It then returns err, or the last update as the
// result.
type fakeVerifier struct {
	updates []ReplicaVerification
	err     error
}

func (v *fakeVerifier) Verify(_ context.Context, name string, onProgress func(ReplicaVerification)) (ReplicaVerification, error) {
	for i := range v.updates {
		v.updates[i].VM = name
		if i < len(v.updates)-1 || v.err != nil {
			onProgress(v.updates[i])
		}
	}
	if v.err != nil || len(v.updates) == 0 {
		return ReplicaVerification{}, v.err
	}
	return v.updates[len(v.updates)-1], nil
}

func TestVerify(t *testing.T) {
	comparing := ReplicaVerification{State: VerifyComparing, ComparedBytes: 1, TotalBytes: 2}
	equal := ReplicaVerification{State: VerifyEqual, ComparedBytes: 2, TotalBytes: 2}
	for _, test := range []struct {
		name   string
		does   fakeVerifier
		states []string
		code   Code
	}{
		{"equal", fakeVerifier{updates: []ReplicaVerification{comparing, comparing, equal}}, []string{"comparing", "comparing", "equal"}, ""},
		{"refused", fakeVerifier{err: Errorf(Conflict, "stopped")}, nil, Conflict},
		{"fails on the way", fakeVerifier{updates: []ReplicaVerification{comparing}, err: Errorf(Unsafe, "x")}, []string{"comparing"}, Unsafe},
		{"cut off", fakeVerifier{updates: []ReplicaVerification{comparing}}, []string{"comparing"}, Unreachable},
	} {
		t.Run(test.name, func(t *testing.T) {
			f := &fakeBackend{verifier: &test.does}
			c := newTestClient(t, serve(t, f))
			var states []string
			last, err := c.Verify(t.Context(), "web", func(v ReplicaVerification) error {
				if v.VM != "web" {
					t.Errorf("of %q", v.VM)
				}
				states = append(states, v.State)
				return nil
			})
			if !slices.Equal(states, test.states) {
				t.Errorf("told %v", states)
			}
			if test.code == "" && (err != nil || last.ComparedBytes != 2) {
				t.Errorf("%+v, %v", last, err)
			}
			if test.code != "" && asErrorOrZero(err).Code != test.code {
				t.Errorf("failed with %v", err)
			}
		})
	}
}

// TestVerifyIsForwardedToOwner checks that a verification is routed to the guest's owner.
func TestVerifyIsForwardedToOwner(t *testing.T) {
	f := &fakeBackend{verifier: &fakeVerifier{}, route: func(string) (http.RoundTripper, error) { return nil, Errorf(Unreachable, "owner away") }}
	_, err := newTestClient(t, serve(t, f)).Verify(t.Context(), "web", func(ReplicaVerification) error { return errors.New("told") })
	if asErrorOrZero(err).Code != Unreachable {
		t.Errorf("%v", err)
	}
}
