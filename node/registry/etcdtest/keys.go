package etcdtest

import (
	"errors"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// keySpace holds the current revision of each key.
type keySpace struct {
	revision int64
	values   map[string]*mvccpb.KeyValue
}

func (k *keySpace) header() *pb.ResponseHeader { return &pb.ResponseHeader{Revision: k.revision} }

// within returns the values from key to end, or that of key alone if end is empty.
func (k *keySpace) within(key, end []byte) (found []*mvccpb.KeyValue) {
	for _, name := range slices.Sorted(maps.Keys(k.values)) {
		isInRange := name >= string(key) && name < string(end)
		if isInRange || (len(end) == 0 && name == string(key)) {
			found = append(found, k.values[name])
		}
	}
	return found
}

func (k *keySpace) get(request *pb.RangeRequest) *pb.RangeResponse {
	found := k.within(request.Key, request.RangeEnd)
	found = slices.DeleteFunc(found, func(kv *mvccpb.KeyValue) bool { return kv.ModRevision < request.MinModRevision })
	return &pb.RangeResponse{Header: k.header(), Kvs: found}
}

// holds evaluates a comparison of modification revisions for each key in its range. A missing key has the revision 0.
func (k *keySpace) holds(condition *pb.Compare) (bool, error) {
	if condition.Target != pb.Compare_MOD {
		return false, errors.ErrUnsupported
	}

	found := k.within(condition.Key, condition.RangeEnd)
	if len(found) == 0 {
		found = append(found, &mvccpb.KeyValue{})
	}
	for _, kv := range found {
		switch condition.Result {
		case pb.Compare_EQUAL:
			if kv.ModRevision != condition.GetModRevision() {
				return false, nil
			}
		case pb.Compare_LESS:
			if kv.ModRevision >= condition.GetModRevision() {
				return false, nil
			}
		default:
			return false, errors.ErrUnsupported
		}
	}
	return true, nil
}

func (k *keySpace) transact(request *pb.TxnRequest) (*pb.TxnResponse, error) {
	response := &pb.TxnResponse{Succeeded: true}
	for _, condition := range request.Compare {
		holds, err := k.holds(condition)
		if err != nil {
			return nil, err
		}
		response.Succeeded = response.Succeeded && holds
	}

	operations := request.Success
	if !response.Succeeded {
		operations = request.Failure
	}

	next := k.revision + 1
	for _, operation := range operations {
		result := &pb.ResponseOp{}
		switch operation := operation.Request.(type) {
		case *pb.RequestOp_RequestRange:
			result.Response = &pb.ResponseOp_ResponseRange{ResponseRange: k.get(operation.RequestRange)}
		case *pb.RequestOp_RequestPut:
			put := operation.RequestPut
			k.values[string(put.Key)] = &mvccpb.KeyValue{Key: put.Key, Value: put.Value, ModRevision: next}
			k.revision = next
		case *pb.RequestOp_RequestDeleteRange:
			for _, kv := range k.within(operation.RequestDeleteRange.Key, operation.RequestDeleteRange.RangeEnd) {
				delete(k.values, string(kv.Key))
				k.revision = next
			}
		default:
			return nil, errors.ErrUnsupported
		}
		response.Responses = append(response.Responses, result)
	}

	response.Header = k.header()
	return response, nil
}
