package registry

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/vmihailenco/msgpack/v5"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"vmctl/vm/wait"
)

const writeRetryDelay = 50 * time.Millisecond

// putIf stores a value under a key that the caller has read at a revision. After an error, the value may have been stored.
//
// etcd's client repeats only reads when a connection breaks or the leader changes. putIf repeats the write, which takes
// effect at most once, because any write of the key must make the condition false.
func (s session) putIf(ctx context.Context, condition clientv3.Cmp, key string, revision int64, value any) (written bool, _ error) {
	data, err := msgpack.Marshal(value)
	if err != nil {
		return false, err
	}
	var interruption error
	for {
		result, err := s.Txn(ctx).If(condition).Then(clientv3.OpPut(key, string(data))).Else(clientv3.OpGet(key)).Commit()
		if isTransient(err) && wait.Sleep(ctx, writeRetryDelay) {
			interruption = err
			continue
		}
		if err != nil || result.Succeeded {
			return err == nil, err
		}
		switch stored := result.Responses[0].GetResponseRange().GetKvs(); {
		case interruption == nil || len(stored) == 0 || stored[0].ModRevision <= revision:
			return false, nil
		case bytes.Equal(stored[0].Value, data):
			return true, nil
		default: // the other write may have followed the interrupted one, so a new decision could apply a change twice
			return false, interruption
		}
	}
}

func isTransient(err error) bool {
	var refused rpctypes.EtcdError
	return status.Code(err) == codes.Unavailable || errors.As(err, &refused) && refused.Code() == codes.Unavailable
}
