package dr

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"vmctl/node/api"
	"vmctl/node/offsite"
	"vmctl/node/task"
)

func TestQuestionLeavesTheReplicationConnected(t *testing.T) {
	withShop(t, func(t *testing.T, hq shop) {
		hq.Must(hq.dr.claims.setEnabled(hq.id, nil))
		hq.holdForLeeds(time.Minute)
		st, err := hq.dr.claims.standingOf(hq.id)
		hq.Must(err)

		connect := func(purpose api.DRPurpose, status offsite.Status) {
			near, far := net.Pipe()
			t.Cleanup(task.Start(t.Context(), func(ctx context.Context) { hq.dr.ServeSession(ctx, "leeds", purpose, hq.id, far) }))
			session := offsite.NewSession(t.Context(), near)
			t.Cleanup(session.Close)
			hq.Must(session.SendStatus(status))
			_, err := session.AwaitGreeting()
			hq.Must(err)
			session.Listen(func(offsite.Status) {})
			synctest.Wait()
		}
		connect(api.DRReplicate, offsite.Status{Site: "shop", Tenure: st.claim.Tenure, RPO: time.Minute})

		connect(api.DRAsk, offsite.Status{Site: "rebuilt"})
		if hq.dr.workerOf(hq.id).state().session == nil {
			t.Fatal("the question of a restored guest has ended the session")
		}

		connect(api.DRAsk, offsite.Status{Site: "shop", Tenure: st.claim.Tenure})
		if hq.dr.workerOf(hq.id).state().session != nil {
			t.Error("the session outlasts the end of the replication")
		}
	})
}
