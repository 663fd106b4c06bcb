package membership

var AwaitPeer = (*Service).awaitPeer

var CheckMayJoin = (*Service).checkMayJoin
