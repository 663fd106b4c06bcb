package web

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"time"

	"vmctl/node/web/sso"
)

// ssoConfirmInterval is how often the provider is asked about the user of each session.
const ssoConfirmInterval = 2 * time.Minute

// confirmSSOSessions ends the sessions whose users the provider has disabled, or given another role. Sessions outlast a
// provider that does not answer, because a site's line may fail just when its admins are needed.
func (s *Server) confirmSSOSessions(ctx context.Context) {
	s.Authenticator.mu.Lock()
	sessions := maps.Clone(s.sessions)
	s.Authenticator.mu.Unlock()

	for sum, open := range sessions {
		if open.kind != ssoSession || time.Now().After(open.expires) {
			continue
		}

		err := s.confirmSSOSession(ctx, open)
		switch {
		case errors.Is(err, sso.ErrRevoked):
			s.endSessionByHash(sum)
			s.record("login-revoked", fmt.Sprintf("a session of %s has ended: %s", open.Name, oneLine(err.Error())))
		case err != nil && ctx.Err() == nil:
			s.Log.Info("cannot ask the provider of single sign-on about a session; will retry", "user", open.Name, "error", oneLine(err.Error()))
		}
	}
}

func (s *Server) confirmSSOSession(ctx context.Context, open session) error {
	settings, err := s.loadSSO()
	if err != nil || settings.Revision != open.basis { // the session has ended with its settings
		return err
	}

	user, err := open.grant.Confirm(ctx)
	if user != nil && settings.roleOf(user.Groups) != open.Role {
		return fmt.Errorf("%w: the user's groups no longer give the role %s", sso.ErrRevoked, RoleDisplayName(open.Role))
	}
	return err
}
