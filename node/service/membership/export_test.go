package membership

var AwaitPeer = (*Service).awaitPeer
