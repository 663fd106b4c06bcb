package membership

import (
	"fmt"
	"slices"

	"vmctl/ha/wire"
	"vmctl/node/api"
	"vmctl/node/protocol"
	"vmctl/node/transport"
)

// checkEncryption refuses a join that would put the keys of an encrypted host on an unencrypted drive. Every member stores all
// keys, so they cannot be kept from a host once it has joined. An encrypted host adds no such drive to a cluster that is mixed already.
func (s *Service) checkEncryption(request transport.JoinRequest) error {
	isEncrypted := func(node string) bool { return node != request.Node && s.Peers.Info(node).IsStateEncrypted }
	hasEncrypted := s.Peers.IsStateEncrypted() || slices.ContainsFunc(s.Peers.Names(), isEncrypted)
	if request.AllowUnencrypted || request.IsStateEncrypted == hasEncrypted {
		return nil
	}

	exposed := request.Node
	if request.IsStateEncrypted {
		exposed = s.Node
	}
	remedy := "Encrypt it first, or accept that with `vmctl cluster join --allow-unencrypted`"
	if !protocol.OfJoin(request.Protocol, request.JoinFlags).KnowsEncryption() {
		remedy = "Upgrade vmctl there, because its release cannot tell"
	}

	message := fmt.Sprintf("the cluster would have both encrypted and unencrypted hosts. The state directory of node %s is not known to be encrypted, "+
		"and would store the cluster's keys, its accounts and credentials, and the keys that open the backups of all guests. %s", exposed, remedy)
	return &wire.RefusedError{Code: string(api.Unsafe), Message: message}
}
