package guest

import (
	"context"
	"testing"

	"vmctl/node/operation"
)

func TestAKindHasOneRecoverer(t *testing.T) {
	t.Parallel()
	answering := func(answer bool) Recoverer[operation.RenameParams] {
		return Recoverer[operation.RenameParams]{
			Recover: func(_ context.Context, _ *Guest, op operation.Stored[operation.RenameParams]) (bool, error) {
				return answer && op.Params.Name == "ledger", nil
			},
		}
	}

	all := NewRecoverers()
	Register(all, operation.Rename, answering(true))
	if err := all.Err(); err != nil {
		t.Fatal(err)
	}

	Register(all, operation.Rename, answering(false))
	if all.Err() == nil {
		t.Error("a second recoverer is accepted")
	}

	isCompleted, err := all.Recover(t.Context(), nil, operation.Record{Kind: operation.Rename, Name: "ledger"})
	if !isCompleted || err != nil {
		t.Errorf("the first recoverer is not used: %t, %v", isCompleted, err)
	}
}

func TestAKindHasOneRecovererOnItsHost(t *testing.T) {
	t.Parallel()
	all := NewRecoverers()
	RegisterOnHost(all, operation.Drain, HostRecoverer[operation.NoParams]{})
	if err := all.Err(); err != nil {
		t.Fatal(err)
	}

	RegisterOnHost(all, operation.Drain, HostRecoverer[operation.NoParams]{})
	if all.Err() == nil {
		t.Error("a second recoverer is accepted")
	}
}

func TestARecovererNeedsTheParamsOfItsKind(t *testing.T) {
	t.Parallel()
	all := NewRecoverers()
	Register(all, operation.Reboot, Recoverer[operation.RenameParams]{})
	if all.Err() == nil {
		t.Error("a reboot may be read as a renaming")
	}
}
