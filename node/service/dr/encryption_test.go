package dr

import (
	"net"
	"testing"

	"vmctl/node/api"
	"vmctl/node/offsite"
)

func TestHandoverPointIsNotResentToUnencryptedStorage(t *testing.T) {
	withShop(t, func(t *testing.T, s shop) {
		s.SetEncrypted("/")
		s.Guests.Pools().Refresh(t.Context())
		s.claim(2, offsite.Released, true)
		st, err := s.dr.claims.standingOf(s.id)
		s.Must(err)

		near, far := net.Pipe()
		ours, hq := offsite.NewSession(t.Context(), near), offsite.NewSession(t.Context(), far)
		defer ours.Close()
		defer hq.Close()
		go func() { _ = hq.SendStatus(offsite.Status{Tenure: st.claim.Tenure}) }()
		_, err = ours.AwaitGreeting()
		s.Must(err)

		s.WantRefusal(s.dr.workerOf(s.id).resend(t.Context(), st, ours), api.Unsafe, "--allow-unencrypted")
	})
}
